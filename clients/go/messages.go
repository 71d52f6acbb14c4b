package redlockd

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"time"
)

// JSON forms of the messages in proto/redlock/v1.

// jsonDuration is a duration in the protobuf JSON format, such as "1.5s".
type jsonDuration time.Duration

func (s jsonDuration) MarshalText() ([]byte, error) {
	return []byte(fmt.Sprintf("%d.%09ds", s/1e9, s%1e9)), nil
}

func (s *jsonDuration) UnmarshalText(text []byte) error {
	parsed, err := time.ParseDuration(string(text))
	*s = jsonDuration(parsed)
	return err
}

type acquireRequest struct {
	Name      string       `json:"name"`
	MoreNames []string     `json:"moreNames,omitempty"`
	Subtree   bool         `json:"subtree,omitempty"`
	Mode      string       `json:"mode,omitempty"`
	Slots     int          `json:"slots,omitempty"`
	TTL       jsonDuration `json:"ttl"`
	Wait      jsonDuration `json:"wait,omitempty"`
	Owner     string       `json:"owner"`
	Reason    string       `json:"reason,omitempty"`
	Token     string       `json:"token,omitempty"`
	// RequestID is secret, as is the LockID of other messages.
	RequestID   []byte       `json:"requestId"`
	Attempt     int32        `json:"attempt"`
	HoldFor     jsonDuration `json:"holdFor,omitempty"`
	Waited      jsonDuration `json:"waited,omitempty"`
	FurtherWait jsonDuration `json:"furtherWait,omitempty"`
	Abandon     bool         `json:"abandon,omitempty"`
}

const (
	modeHold        = "LOCK_MODE_HOLD"
	tokenBestEffort = "TOKEN_REQUIREMENT_BEST_EFFORT"
)

type acquireResponse struct {
	Granted   *granted   `json:"granted"`
	Contended *contended `json:"contended"`
}

type granted struct {
	leaseTerm
	LockID  string    `json:"lockId"`
	Token   uint64    `json:"fencingToken,string"`
	NoToken *struct{} `json:"noToken"`
	Slot    int       `json:"slot"`
}

// satisfies reports whether the grant is complete, and has a token if the request requires one.
func (g *granted) satisfies(request acquireRequest) bool {
	return g.LockID != "" && (g.Token > 0 || g.NoToken != nil && request.Token == tokenBestEffort)
}

type contended struct {
	// Name is the unavailable lock if the request covered several.
	Name       string       `json:"name"`
	Owner      string       `json:"owner"`
	RetryAfter jsonDuration `json:"retryAfter"`
	HoldLeft   jsonDuration `json:"holdLeft"`
	Reason     string       `json:"reason"`

	HeldBySameRequest bool `json:"heldBySameRequest"`
}

func (c *contended) toError() *Contended {
	err := &Contended{
		Name: c.Name, Owner: c.Owner, RetryAfter: time.Duration(c.RetryAfter),
		HoldLeft: time.Duration(c.HoldLeft), Reason: c.Reason, isHeldByCopy: c.HeldBySameRequest,
	}
	if err.HoldLeft > 0 {
		err.holdEnd = time.Now().Add(err.HoldLeft)
	}
	return err
}

// leaseTerm is the validity of a lease, which starts ServedFor after the proxy received the
// request.
type leaseTerm struct {
	Validity  jsonDuration `json:"validity"`
	ServedFor jsonDuration `json:"servedFor"`
}

// start returns the time on the lease clock at which the validity starts, for a request that was
// sent at sent. It is never after received, whatever ServedFor the proxy reports.
func (t leaseTerm) start(sent, received time.Duration) time.Duration {
	return min(saturatingAdd(sent, time.Duration(t.ServedFor)), received)
}

// end returns the expiry time on the lease clock for a request with these send and receive times.
func (t leaseTerm) end(sent, received time.Duration) time.Duration {
	return saturatingAdd(t.start(sent, received), time.Duration(t.Validity))
}

type renewRequest struct {
	LockID    string       `json:"lockId"`
	TTL       jsonDuration `json:"ttl"`
	Downgrade bool         `json:"downgrade,omitempty"`
}

type renewResponse struct {
	Renewed *leaseTerm `json:"renewed"`
	Lost    *lost      `json:"lost"`
}

type renewBatchRequest struct {
	Renewals []renewRequest `json:"renewals"`
}

type renewBatchResponse struct {
	Results []renewResult `json:"results"`
}

type renewResult struct {
	renewResponse
	Failed *batchFailure `json:"failed"`
}

// callRequest is one entry of a CallBatch request. Exactly one field is set.
type callRequest struct {
	Acquire *acquireRequest `json:"acquire,omitempty"`
	Release *releaseRequest `json:"release,omitempty"`
}

type callBatchResponse struct {
	Results []callResult `json:"results"`
}

type callResult struct {
	Acquire   acquireResponse `json:"acquire"`
	Release   releaseResponse `json:"release"`
	Failed    *batchFailure   `json:"failed"`
	MustQueue *struct{}       `json:"mustQueue"`
}

// batchFailure is the error of one entry in a batch: a RenewFailed or CallFailed message.
type batchFailure struct {
	Code       uint32       `json:"code"`
	Message    string       `json:"message"`
	RetryAfter jsonDuration `json:"retryAfter"`
	Field      string       `json:"field"`
}

// codeNames has the Connect protocol's name for each gRPC status code.
var codeNames = [...]string{
	"ok", "canceled", "unknown", "invalid_argument", "deadline_exceeded", "not_found", "already_exists",
	"permission_denied", "resource_exhausted", "failed_precondition", "aborted", "out_of_range",
	"unimplemented", "internal", "unavailable", "data_loss", "unauthenticated",
}

// toErrorResponse returns the error in the form in which a single request would have received it.
func (f *batchFailure) toErrorResponse() errorResponse {
	code := "unknown"
	if f.Code < uint32(len(codeNames)) {
		code = codeNames[f.Code]
	}
	return errorResponse{Code: code, Message: f.Message, retryDelay: time.Duration(f.RetryAfter), field: f.Field}
}

type lost struct {
	leaseTerm
	Revoked bool `json:"revoked"`
}

func (l *lost) reason() string {
	if l.Revoked {
		return "an operator revoked it"
	}
	return "the nodes no longer store it"
}

type releaseRequest struct {
	LockID  string       `json:"lockId"`
	KeepFor jsonDuration `json:"keepFor,omitempty"`
}

type releaseResponse struct {
	Outcome string `json:"outcome"`
}

const (
	outcomeReleased = "RELEASE_OUTCOME_RELEASED"
	outcomeNotHeld  = "RELEASE_OUTCOME_NOT_HELD"
)

type checkRequest struct {
	LockID string `json:"lockId"`
}

type checkResponse struct {
	Held *struct {
		Name  string `json:"name"`
		Token uint64 `json:"fencingToken,string"`
	} `json:"held"`
	NotHeld *struct{} `json:"notHeld"`
}

type healthRequest struct {
	Service string `json:"service"`
}

type healthResponse struct {
	Status string `json:"status"`
}

const statusNotServing = "NOT_SERVING"

type getRequest struct {
	Name string `json:"name"`
}

type getResponse struct {
	Held *struct {
		Owner string `json:"owner"`
	} `json:"held"`
	Free *struct{} `json:"free"`
}

type revokeRequest struct {
	Name    string `json:"name"`
	Reason  string `json:"reason"`
	IfLease string `json:"ifLease,omitempty"`
	Now     bool   `json:"now,omitempty"`
}

type revokeResponse struct {
	Ending  *revokedLease  `json:"ending"`
	Others  []revokedLease `json:"others"`
	Deleted *struct{}      `json:"deleted"`
	Free    *struct{}      `json:"free"`
}

type revokedLease struct {
	Lease string `json:"lease"`
}

// leases returns the IDs of the leases that were revoked, but not deleted.
func (r revokeResponse) leases() (ids []string) {
	if r.Ending == nil {
		return nil
	}
	for _, revoked := range append(r.Others, *r.Ending) {
		ids = append(ids, revoked.Lease)
	}
	return ids
}

// hasOutcome reports whether the response is complete. An empty lease ID would match any lease.
func (r revokeResponse) hasOutcome() bool {
	return !slices.Contains(r.leases(), "") && (r.Ending != nil || r.Deleted != nil || r.Free != nil)
}

// errorResponse is an error in the format of the Connect protocol.
type errorResponse struct {
	Code    string `json:"code"`
	Message string `json:"message"`
	Details []struct {
		Type  string          `json:"type"`
		Debug json.RawMessage `json:"debug"`
	} `json:"details"`

	// retryDelay and field replace Details in an error from a batch.
	retryDelay time.Duration
	field      string
}

// retryAfter returns the retry delay that the proxy suggested, or 0 if there is none.
func (r *errorResponse) retryAfter() time.Duration {
	for _, detail := range r.Details {
		var info struct {
			RetryDelay jsonDuration `json:"retryDelay"`
		}
		if detail.Type == "google.rpc.RetryInfo" && json.Unmarshal(detail.Debug, &info) == nil {
			return time.Duration(info.RetryDelay)
		}
	}
	return r.retryDelay
}

// invalidField returns the request field that the proxy rejected. Without a BadRequest detail, it
// returns the first word of the message, where proxies also name the field.
func (r *errorResponse) invalidField() string {
	if r.field != "" {
		return r.field
	}
	for _, detail := range r.Details {
		var info struct{ FieldViolations []struct{ Field string } }
		if detail.Type == "google.rpc.BadRequest" && json.Unmarshal(detail.Debug, &info) == nil && len(info.FieldViolations) > 0 {
			return info.FieldViolations[0].Field
		}
	}
	word, _, _ := strings.Cut(r.Message, " ")
	return strings.TrimSuffix(word, ":")
}

// mixedPrefixes returns the routing prefixes, one per line, if the proxy has rejected a batch for
// spanning several node groups.
func (r *errorResponse) mixedPrefixes() string {
	for _, detail := range r.Details {
		var info struct {
			Reason   string
			Metadata struct{ Prefixes string }
		}
		if detail.Type == "google.rpc.ErrorInfo" && json.Unmarshal(detail.Debug, &info) == nil && info.Reason == "MIXED_GROUPS" {
			return info.Metadata.Prefixes
		}
	}
	return ""
}
