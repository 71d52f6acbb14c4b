package redlockd

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"strings"
	"testing"
)

var otherLease = respondWith(http.StatusBadRequest, `{"code": "failed_precondition"}`)

// revocation has a proxy's responses to the three steps of ForceRelease. By default, two shared
// holders have the lock.
type revocation struct{ guards, plain, byID http.HandlerFunc }

func (v revocation) serve(w http.ResponseWriter, r *http.Request) {
	var request revokeRequest
	// The mock has reported invalid JSON.
	_ = json.NewDecoder(r.Body).Decode(&request)
	handler, standard := v.byID, respondOK(`{"deleted": {}}`)
	switch request.IfLease {
	case noLease:
		handler, standard = v.guards, otherLease
	case "":
		handler, standard = v.plain, respondOK(`{"ending": {"lease": "b"}, "others": [{"lease": "a"}]}`)
	}
	if handler == nil {
		handler = standard
	}
	handler(w, r)
}

// revocationsAt lists a proxy's Revoke requests by their lease, with ! for `now`.
func revocationsAt(proxy *mock) string {
	var steps []string
	for _, request := range proxy.requests("Revoke") {
		step := map[string]string{noLease: "guards", "": "plain", "a": "a", "b": "b"}[request.text("ifLease")]
		if request.fields["now"] == true {
			step += "!"
		}
		steps = append(steps, step)
	}
	return strings.Join(steps, " ")
}

func TestForceReleaseFreesAndRepeatsOnlyByLeaseID(t *testing.T) {
	rateLimited := respondWith(http.StatusTooManyRequests, `{"code": "resource_exhausted"}`)
	denied := respondWith(http.StatusForbidden, `{"code": "permission_denied"}`)
	for name, test := range map[string]struct {
		first             revocation
		atFirst, atSecond string
		wasHeld           bool
		err               error
	}{
		"held":              {atFirst: "guards! plain a! b!", wasHeld: true},
		"free":              {first: revocation{plain: respondOK(`{"free": {}}`)}, atFirst: "guards! plain"},
		"next holder":       {first: revocation{byID: otherLease}, atFirst: "guards! plain a! b!", wasHeld: true},
		"guards denied":     {first: revocation{guards: denied}, atFirst: "guards!", err: ErrNotAllowed},
		"guards unanswered": {first: revocation{guards: hangs}, atFirst: "guards!", err: ErrUnavailable},
		"guards no quorum":  {first: revocation{guards: noQuorum}, atFirst: "guards! plain a! b!", wasHeld: true},
		"plain unanswered":  {first: revocation{plain: hangs}, atFirst: "guards! plain", err: ErrUnavailable},
		"plain no quorum":   {first: revocation{plain: noQuorum}, atFirst: "guards! plain", err: ErrUnavailable},
		"plain limited":     {first: revocation{plain: rateLimited}, atFirst: "guards! plain", atSecond: "plain a! b!", wasHeld: true},
		"no lease ID":       {first: revocation{plain: respondOK(`{"ending": {}}`)}, atFirst: "guards! plain", err: ErrUnavailable},
		"by ID unanswered":  {first: revocation{byID: hangs}, atFirst: "guards! plain a!", atSecond: "a! b!", wasHeld: true},
		"by ID denied":      {first: revocation{byID: denied}, atFirst: "guards! plain a!", err: ErrNotAllowed},
	} {
		t.Run(name, func(t *testing.T) {
			simulate(t, func(t *testing.T, client *Client, first, second *mock) {
				first.on("Revoke", test.first.serve)
				second.on("Revoke", revocation{}.serve)

				wasHeld, err := client.ForceRelease(context.Background(), "a")

				expectEqual(t, "requests at the first proxy", revocationsAt(first), test.atFirst)
				expectEqual(t, "requests at the second proxy", revocationsAt(second), test.atSecond)
				expectEqual(t, "was held", wasHeld, test.wasHeld)
				expectEqual(t, fmt.Sprintf("%v is %v", err, test.err), errors.Is(err, test.err), true)
			})
		})
	}
}
