package redlockd

import (
	"errors"
	"fmt"
	"testing"
)

func TestEachErrorMatchesOnlyItsOwnSentinel(t *testing.T) {
	examples := map[error]error{
		ErrContended: &Contended{}, ErrLost: &Lost{}, ErrUnavailable: &Unavailable{},
		ErrNotAllowed: &NotAllowed{}, ErrInvalid: &Invalid{},
	}
	for own, err := range examples {
		for sentinel := range examples {
			if got := errors.Is(fmt.Errorf("wrapped: %w", err), sentinel); got != (sentinel == own) {
				t.Errorf("errors.Is(%T, %q) is %v", err, sentinel, got)
			}
		}
	}
}
