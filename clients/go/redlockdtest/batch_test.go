package redlockdtest

import (
	"net/http"
	"testing"
	"time"
)

func TestBatchHasOneResultPerLease(t *testing.T) {
	service := New(t)
	held, _ := service.table.acquire(request{Name: "a", TTL: duration(time.Minute)})
	batch := request{Renewals: []request{{LockID: "unknown"}, {LockID: held.lockID, TTL: duration(time.Hour)}}}
	status, response := service.serve("RenewBatch", batch, 0)
	results, _ := response["results"].([]object)
	if status != http.StatusOK || len(results) != 2 || results[0]["lost"] == nil || results[1]["renewed"] == nil {
		t.Errorf("status %d with the results %v", status, results)
	}
	if left := time.Until(held.expiry); left <= time.Minute {
		t.Errorf("the lease expires in %v", left)
	}
}
