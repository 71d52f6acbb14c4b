package redlockd_test

import (
	"context"
	"errors"
	"testing"

	redlockd "redlockd/clients/go"
	"redlockd/clients/go/redlockdtest"
)

func TestLeadCompetesAgainHoweverTheWorkReportsItsLoss(t *testing.T) {
	for _, report := range []error{nil, context.Canceled, errors.New("the read was interrupted"), &redlockd.Lost{Name: "other"}} {
		service, terms := redlockdtest.New(t), 0
		err := service.Client().Lead(background, "a", options{NoRepeat: true}, func(context.Context, *redlockd.Lease) error {
			if terms++; terms > 1 {
				return nil
			}
			service.Lose("a")
			return report
		})
		if err != nil || terms != 2 {
			t.Errorf("after the result %v, Lead returned %v in term %d", report, err, terms)
		}
	}
}

func TestLeadEndsIfItIsCanceledAfterALoss(t *testing.T) {
	service := redlockdtest.New(t)
	ctx, cancel := context.WithCancel(background)
	defer cancel()
	err := service.Client().Lead(ctx, "a", options{}, func(_ context.Context, lease *redlockd.Lease) error {
		service.Lose("a")
		cancel()
		return lease.Err()
	})
	if err != context.Canceled {
		t.Errorf("expected the cancellation, got %v", err)
	}
}
