package redlockdtest

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"path"
	"time"
)

// pollInterval is how often a waiting request checks whether its lock is free.
const pollInterval = 2 * time.Millisecond

// duration is a duration in the protobuf JSON format.
type duration time.Duration

func (d *duration) UnmarshalText(text []byte) error {
	parsed, err := time.ParseDuration(string(text))
	*d = duration(parsed)
	return err
}

// request has the fields of all request messages that the service uses.
type request struct {
	Name, Mode, Owner, Reason, LockID string
	MoreNames                         []string
	Slots                             int
	Subtree, Downgrade                bool
	TTL, Wait, KeepFor                duration
	Renewals                          []request
}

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
	for started := time.Now(); ; time.Sleep(pollInterval) {
		if err := post.Context().Err(); err != nil {
			return nil, err
		}
		servedFor := time.Since(started)
		status, response := t.service.serve(path.Base(post.URL.Path), r, servedFor)
		if response["contended"] == nil || servedFor >= time.Duration(r.Wait) {
			body, err := json.Marshal(response)
			return &http.Response{StatusCode: status, Body: io.NopCloser(bytes.NewReader(body))}, err
		}
	}
}

func (s *Service) serve(method string, r request, servedFor time.Duration) (status int, response object) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.isUnavailable {
		return http.StatusServiceUnavailable, object{"code": "unavailable", "message": "the test simulates an outage"}
	}
	held := s.table.lease(r.LockID)
	switch method {
	case "Acquire":
		response = s.acquire(r, servedFor)
	case "Renew":
		response = renew(held, r)
	case "RenewBatch":
		results := make([]object, len(r.Renewals))
		for i, renewal := range r.Renewals {
			results[i] = renew(s.table.lease(renewal.LockID), renewal)
		}
		response = object{"results": results}
	case "Release":
		response = release(held, r)
	case "Check":
		// A health check also has this method name, and accepts any response.
		response = object{"notHeld": object{}}
		if held != nil {
			response = object{"held": object{"name": held.names[0], "fencingToken": fmt.Sprint(held.token)}}
		}
	case "Get":
		response = object{"free": object{}}
		if holders := s.table.holders(r.Name); len(holders) > 0 {
			response = object{"held": object{"owner": holders[0].owner}}
		}
	}
	return http.StatusOK, response
}

func (s *Service) acquire(r request, servedFor time.Duration) object {
	granted, blocker := s.table.acquire(r)
	if granted != nil {
		return object{"granted": object{
			"lockId": granted.lockID, "fencingToken": fmt.Sprint(granted.token), "slot": granted.slot,
			"validity": time.Duration(r.TTL).String(), "servedFor": servedFor.String(),
		}}
	}
	left := time.Until(blocker.expiry).String()
	name := blocker.firstCovered(&entry{names: append([]string{r.Name}, r.MoreNames...)})
	contended := object{"name": name, "owner": blocker.owner, "retryAfter": left}
	if blocker.isHold {
		contended["holdLeft"], contended["reason"] = left, blocker.reason
	}
	return object{"contended": contended}
}

func renew(held *entry, r request) object {
	if held == nil {
		return object{"lost": object{}}
	}
	held.isShared = held.isShared || r.Downgrade
	if expiry := time.Now().Add(time.Duration(r.TTL)); expiry.After(held.expiry) {
		held.expiry = expiry
	}
	return object{"renewed": object{"validity": time.Duration(r.TTL).String()}}
}

func release(held *entry, r request) object {
	if held == nil {
		return object{"outcome": "RELEASE_OUTCOME_NOT_HELD"}
	}
	held.isHold, held.expiry = true, time.Now().Add(time.Duration(r.KeepFor))
	return object{"outcome": "RELEASE_OUTCOME_RELEASED"}
}
