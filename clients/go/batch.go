package redlockd

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"path"
	"time"
)

const (
	renewBatchMethod = "redlock.v1.BatchService/RenewBatch"
	// maxBatchLength and maxBatchSize, in bytes, limit one RenewBatch or CallBatch request.
	maxBatchLength = 256
	maxBatchSize   = 60000
	// batchRetryInterval is how long a proxy that has rejected a batch gets no batch of that kind.
	batchRetryInterval = time.Minute
)

var errBatchRejected = errors.New("the proxy or a gateway does not accept the batch")

// startRenewals starts a renewal attempt of several leases at one proxy, in as few requests as
// possible. It requires c.mu to be held.
func (c *Client) startRenewals(via *proxy, leases []*heldLock, at time.Duration) {
	for len(leases) > 0 {
		count := 1
		if len(leases) > 1 && at >= via.noBatchUntil {
			count = batchLength(leases)
		}
		if batch := leases[:count]; count == 1 {
			batch[0].startSingleRenewal(via)
		} else {
			c.run(func() { c.renewBatch(via, batch) })
		}
		leases = leases[count:]
	}
}

// batchLength returns how many of the first leases fit in one request, and at least 1. It requires
// the client's mutex to be held.
func batchLength(leases []*heldLock) int {
	size := len(`{"renewals":[]}`)
	for count, h := range leases {
		if h.batchSize == 0 {
			// A renewRequest always encodes.
			encoded, _ := json.Marshal(h.renewRequest())
			h.batchSize = len(encoded) + len(",")
		}
		size += h.batchSize
		if count > 0 && !fitsInBatch(count+1, size) {
			return count
		}
	}
	return len(leases)
}

// fitsInBatch reports whether a batch with this number of entries and bytes is within the limits.
func fitsInBatch(length, size int) bool { return length <= maxBatchLength && size <= maxBatchSize }

// renewBatch makes one renewal attempt for several leases. The scheduler retries the leases whose
// attempt fails.
func (c *Client) renewBatch(via *proxy, leases []*heldLock) {
	renewals := make([]renewRequest, len(leases))
	for i, h := range leases {
		renewals[i] = h.renewRequest()
	}
	// Close marks all leases as lost before it cancels c.open, so it need not wait for a batch.
	outcomes, err := via.renewBatch(c.open, renewals)
	c.mu.Lock()
	defer c.mu.Unlock()
	at := c.clock.now()
	for i, h := range leases {
		switch err {
		case nil:
			h.finishAttempt(via, outcomes[i].renewal, outcomes[i].err, at)
		case errBatchRejected:
			via.noBatchUntil = at + batchRetryInterval
			// A lease that has ended has canceled its context, so it sends no request.
			h.startSingleRenewal(via)
		default:
			h.finishAttempt(via, renewal{}, err, at)
		}
	}
}

// batchOutcome is the result or the error of one renewal in a batch.
type batchOutcome struct {
	renewal renewal
	err     error
}

// renewBatch sends one RenewBatch request and returns one outcome per renewal. The error is
// errBatchRejected if the renewals must be sent singly instead.
func (p *proxy) renewBatch(ctx context.Context, renewals []renewRequest) ([]batchOutcome, error) {
	// A renewBatchRequest always encodes.
	body, _ := json.Marshal(renewBatchRequest{renewals})
	var response renewBatchResponse
	sent := p.clock.now()
	secrets, err := p.sendBatch(resetIfUnanswered(ctx), p.renewals, renewBatchMethod, body, &response)
	received := p.clock.now()
	if err != nil {
		return nil, err
	}
	if len(response.Results) != len(renewals) {
		return nil, p.resultCountError(renewBatchMethod, len(response.Results), len(renewals), "renewals")
	}
	outcomes := make([]batchOutcome, len(renewals))
	for i, result := range response.Results {
		if result.Failed != nil {
			outcomes[i].err = p.toError(result.Failed.toErrorResponse(), secrets())
			p.renewals.checkUnavailable(outcomes[i].err)
		} else {
			outcomes[i].renewal, outcomes[i].err = p.toRenewal(result.renewResponse, sent, received)
		}
	}
	return outcomes, nil
}

// sendBatch sends an encoded batch. It returns the secrets to redact from the errors in the results.
// The error is errBatchRejected if the entries must be sent singly instead.
func (p *proxy) sendBatch(ctx context.Context, pool *connectionPool, method string, body []byte, response any) (secrets func() []string, err error) {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	status, secrets, err := p.post(ctx, pool, method, body, response)
	if isBatchRejection(status, err) {
		err = errBatchRejected
	}
	return secrets, err
}

func (p *proxy) resultCountError(method string, got, want int, entries string) error {
	return p.unavailable(fmt.Sprintf("the %s response has %d results for %d %s", path.Base(method), got, want, entries))
}

// isBatchRejection reports whether a response comes from a gateway that does not forward the
// request.
func isBatchRejection(status int, err error) bool {
	if failed, ok := err.(*Invalid); ok && failed.mixedPrefixes != "" {
		return false
	}
	switch status {
	case http.StatusBadRequest, http.StatusForbidden, http.StatusNotFound, http.StatusMethodNotAllowed,
		http.StatusRequestEntityTooLarge, http.StatusNotImplemented:
		return true
	}
	failed, ok := err.(*Unavailable)
	return ok && failed.code == "unimplemented"
}
