package redlockdtest

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"
	"time"
)

const (
	modeShared      = "LOCK_MODE_SHARED"
	tokenBestEffort = "TOKEN_REQUIREMENT_BEST_EFFORT"
	lockService     = "/redlock.v1.LockService/"
	renewBatch      = "/redlock.v1.BatchService/RenewBatch"
	revoke          = "/redlock.v1.OperatorService/Revoke"
)

var (
	errOutage     = errors.New("the test simulates an outage")
	errNoToken    = errors.New("the test simulates an outage of the counter server. Use " + tokenBestEffort + " if a lock without a token is acceptable")
	errOtherLease = errors.New("another lease holds the lock")
)

// duration is a duration in the protobuf JSON format.
type duration time.Duration

func (d *duration) UnmarshalText(text []byte) error {
	parsed, err := time.ParseDuration(string(text))
	*d = duration(parsed)
	return err
}

// request has the fields of all request messages that the service uses.
type request struct {
	Name, Mode, Owner, Reason, LockID   string
	Token, IfLease                      string
	MoreNames                           []string
	Slots                               int
	Subtree, Downgrade, Now             bool
	TTL, Wait, Waited, HoldFor, KeepFor duration
	Renewals                            []request
}

func (r request) names() []string { return append([]string{r.Name}, r.MoreNames...) }

// object is a JSON response, or a part of one.
type object map[string]any

// transport serves the JSON API from a service's table.
type transport struct{ service *Service }

func (t transport) RoundTrip(post *http.Request) (*http.Response, error) {
	defer post.Body.Close()
	var r request
	if err := json.NewDecoder(post.Body).Decode(&r); err != nil {
		return nil, err
	}
	if err := post.Context().Err(); err != nil {
		return nil, err
	}
	var response object
	var err error
	t.service.update(func() { response, err = t.service.serve(post.Context(), post.URL.Path, r) })
	status := http.StatusOK
	switch err {
	case nil:
	case errOutage, errNoToken:
		status, response = http.StatusServiceUnavailable, object{"code": "unavailable", "message": err.Error()}
	case errOtherLease:
		status, response = http.StatusBadRequest, object{"code": "failed_precondition", "message": err.Error()}
	default:
		status, response = http.StatusBadRequest, object{"code": "invalid_argument", "message": err.Error()}
	}
	body, err := json.Marshal(response)
	return &http.Response{StatusCode: status, Body: io.NopCloser(bytes.NewReader(body))}, err
}

// serve returns the response to a request. An error without a variable describes an invalid request.
func (s *Service) serve(ctx context.Context, method string, r request) (object, error) {
	if s.isUnavailable {
		return nil, errOutage
	}
	switch method {
	case lockService + "Acquire":
		return s.acquire(ctx, r)
	case lockService + "Renew":
		return s.renew(r)
	case renewBatch:
		return s.renewAll(r.Renewals)
	case lockService + "Release":
		return s.release(r), nil
	case lockService + "Check":
		return s.check(r)
	case lockService + "Get":
		return s.get(r)
	case revoke:
		return s.revoke(r)
	}
	// The only other method that a client calls is the health check.
	return object{"status": "SERVING"}, nil
}

func (s *Service) acquire(ctx context.Context, r request) (object, error) {
	if err := checkAcquire(r, s.maxTTL); err != nil {
		return nil, err
	}
	received := time.Now()
	switch w := s.wait(ctx, r); {
	case w.granted != nil && w.granted.token == 0 && r.Token != tokenBestEffort:
		delete(s.table.entries, w.granted.lockID)
		return nil, errNoToken
	case w.granted != nil:
		return object{"granted": w.granted.withToken(object{
			"lockId": w.granted.lockID, "slot": w.granted.slot,
			"validity": time.Duration(r.TTL).String(), "servedFor": w.granted.grantedAt.Sub(received).String(),
		})}, nil
	case s.isUnavailable:
		return nil, errOutage
	default:
		return object{"contended": describe(w.blocked, r.Slots > 1)}, nil
	}
}

// withToken adds the fencing token, or the note that there is none, to a response.
func (e *entry) withToken(fields object) object {
	if e.token == 0 {
		fields["noToken"] = object{}
	} else {
		fields["fencingToken"] = fmt.Sprint(e.token)
	}
	return fields
}

// describe returns the fields of a Contended message.
func describe(blocked *conflict, isSemaphore bool) object {
	contended := object{}
	if !isSemaphore {
		contended["name"] = strings.TrimPrefix(blocked.key, treePrefix)
	}
	if holder := blocked.holder; holder != nil {
		contended["owner"], contended["retryAfter"] = holder.request.Owner, time.Until(holder.expiry).String()
		if left := holder.holdLeft(); left > 0 && !isSemaphore && blocked.key == holder.name() {
			contended["holdLeft"], contended["reason"] = left.String(), holder.request.Reason
		}
	}
	return contended
}

func (s *Service) renew(r request) (object, error) {
	ttl := min(time.Duration(r.TTL), s.maxTTL)
	if err := checkTTL(ttl, s.maxTTL); err != nil {
		return nil, err
	}
	held := s.table.lease(r.LockID)
	if held == nil {
		return object{"lost": object{}}, nil
	}
	if held.isRevoked {
		return object{"lost": object{"revoked": true, "validity": time.Until(held.expiry).String()}}, nil
	}
	if r.Downgrade {
		if held.request.Mode == modeShared || held.request.Subtree {
			return nil, errors.New("downgrade: the lock is already shared, or is a subtree lock")
		}
		held.downgrade()
	}
	held.extend(ttl)
	return object{"renewed": object{"validity": ttl.String()}}, nil
}

func (s *Service) renewAll(renewals []request) (response object, err error) {
	results := make([]object, len(renewals))
	for i, renewal := range renewals {
		if results[i], err = s.renew(renewal); err != nil {
			return nil, err
		}
	}
	return object{"results": results}, nil
}

func (s *Service) release(r request) object {
	held := s.table.lease(r.LockID)
	if held == nil {
		return object{"outcome": "RELEASE_OUTCOME_NOT_HELD"}
	}
	held.release(time.Duration(r.KeepFor))
	return object{"outcome": "RELEASE_OUTCOME_RELEASED"}
}

func (s *Service) check(r request) (object, error) {
	if !strings.HasPrefix(r.LockID, lockIDPrefix) {
		return nil, errors.New("lock_id: the value is not a lock ID; use the one that Detach returned")
	}
	if held := s.table.lease(r.LockID); held != nil && !held.isRevoked {
		return object{"held": held.withToken(object{"name": held.name()})}, nil
	}
	return object{"notHeld": object{}}, nil
}

func (s *Service) get(r request) (object, error) {
	if err := checkName(r.Name); err != nil {
		return nil, err
	}
	if held := s.table.holder(key{name: r.Name}); held != nil {
		return object{"held": object{"owner": held.request.Owner}}, nil
	}
	return object{"free": object{}}, nil
}

func (s *Service) revoke(r request) (object, error) {
	if err := checkName(r.Name); err != nil {
		return nil, err
	}

	holders := s.table.holders(key{name: r.Name})
	var revoked []object
	for _, held := range holders {
		if r.IfLease != "" && r.IfLease != held.leaseID {
			continue
		}
		held.isRevoked = true
		if r.Now {
			s.lose(held)
		}
		revoked = append(revoked, object{"lease": held.leaseID})
	}

	switch {
	case len(holders) == 0:
		return object{"free": object{}}, nil
	case len(revoked) == 0:
		return nil, errOtherLease
	case r.Now:
		return object{"deleted": revoked[0], "others": revoked[1:]}, nil
	}
	return object{"ending": revoked[0], "others": revoked[1:]}, nil
}
