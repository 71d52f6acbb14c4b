package redlockd

import (
	"encoding/json"
	"fmt"
	"time"
)

// What is said to proxies, and what they say: see proto/redlock/v1/lock.proto.

// span is a duration as protobuf has it in JSON: a text of seconds.
type span time.Duration

func (s span) MarshalText() ([]byte, error) {
	return []byte(fmt.Sprintf("%d.%09ds", s/1e9, s%1e9)), nil
}

func (s *span) UnmarshalText(text []byte) error {
	parsed, err := time.ParseDuration(string(text))
	*s = span(parsed)
	return err
}

type acquireRequest struct {
	Name      string   `json:"name"`
	MoreNames []string `json:"moreNames,omitempty"`
	Subtree   bool     `json:"subtree,omitempty"`
	Mode      string   `json:"mode,omitempty"`
	Slots     int      `json:"slots,omitempty"`
	TTL       span     `json:"ttl"`
	Wait      span     `json:"wait"`
	Owner     string   `json:"owner"`
	Reason    string   `json:"reason,omitempty"`
	// RequestID and LockID, below, are secrets.
	RequestID []byte `json:"requestId"`
	Attempt   int    `json:"attempt"`
}

type acquireResponse struct {
	Granted   *granted   `json:"granted"`
	Contended *contended `json:"contended"`
}

type granted struct {
	term
	LockID string `json:"lockId"`
	Token  uint64 `json:"fencingToken,string"`
	Slot   int    `json:"slot"`
}

type contended struct {
	// Name is which one is in the way, where several could be.
	Name       string `json:"name"`
	Owner      string `json:"owner"`
	RetryAfter span   `json:"retryAfter"`
}

// term is how long a lease is valid, from servedFor after its request was received.
type term struct {
	Validity  span `json:"validity"`
	ServedFor span `json:"servedFor"`
}

// end is when a lease ends whose request was sent at that instant: by our clock, whatever the proxy says of its own.
func (t term) end(sent time.Duration) time.Duration {
	return after(atMost(after(sent, time.Duration(t.ServedFor)), now()), time.Duration(t.Validity))
}

type renewRequest struct {
	LockID string `json:"lockId"`
	TTL    span   `json:"ttl"`
}

type renewResponse struct {
	Renewed *term `json:"renewed"`
	Lost    *lost `json:"lost"`
}

type lost struct {
	term
	Revoked bool `json:"revoked"`
}

func (l *lost) why() string {
	if l.Revoked {
		return "an operator has taken it away"
	}
	return "a quorum of the nodes does not hold it any more"
}

type releaseRequest struct {
	LockID  string `json:"lockId"`
	KeepFor span   `json:"keepFor,omitempty"`
}

type releaseResponse struct {
	Outcome string `json:"outcome"`
}

const (
	outcomeReleased = "RELEASE_OUTCOME_RELEASED"
	outcomeNotHeld  = "RELEASE_OUTCOME_NOT_HELD"
)

type getRequest struct {
	Name string `json:"name"`
}

type getResponse struct {
	Held *struct {
		Owner string `json:"owner"`
	} `json:"held"`
	Free *struct{} `json:"free"`
}

// refusal is an answer that is none: an error of the Connect protocol.
type refusal struct {
	Code    string `json:"code"`
	Message string `json:"message"`
	Details []struct {
		Type  string          `json:"type"`
		Debug json.RawMessage `json:"debug"`
	} `json:"details"`
}

// retryAfter is when to ask again, if the proxy says so.
func (r *refusal) retryAfter() time.Duration {
	for _, detail := range r.Details {
		var info struct {
			RetryDelay span `json:"retryDelay"`
		}
		if detail.Type == "google.rpc.RetryInfo" && json.Unmarshal(detail.Debug, &info) == nil {
			return time.Duration(info.RetryDelay)
		}
	}
	return 0
}
