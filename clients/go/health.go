package redlockd

import (
	"context"
	"errors"
	"strings"
)

const healthCheck = "grpc.health.v1.Health/Check"

// checkHealth returns an error if the proxy does not respond to a health check. isServing is false
// if the proxy reports that it has no quorum or is shutting down. The result is cached briefly, so
// that all waiting requests share one check.
func (p *proxy) checkHealth(ctx context.Context) (isServing bool, err error) {
	p.healthMu.Lock()
	defer p.healthMu.Unlock()
	if p.checkedAt == 0 || p.clock.now()-p.checkedAt > callTimeout/2 {
		var failed *Unavailable
		var response healthResponse
		err := p.call(ctx, p.renewals, healthCheck, healthRequest{Service: strings.TrimSuffix(lockService, "/")}, &response)
		p.isServing, p.healthErr = response.Status != statusNotServing, nil
		if errors.As(err, &failed) && failed.isTransportError {
			p.isServing, p.healthErr = false, failed
		}
		p.checkedAt = p.clock.now()
	}
	return p.isServing, p.healthErr
}

// checkUsable returns an error if a request that waits at this proxy should move to the next one.
// A request stays at a proxy that is not serving unless another proxy is.
func (p *proxy) checkUsable(ctx context.Context) error {
	if isServing, err := p.checkHealth(ctx); isServing || err != nil {
		return err
	}
	for other := p.next; other != p; other = other.next {
		if isServing, _ := other.checkHealth(ctx); isServing {
			return p.unavailable("the proxy has no quorum or is shutting down")
		}
	}
	return nil
}
