package redlockd

import (
	"context"
	"encoding/json"
	"errors"
	"net/http/httptrace"
	"sync"
	"sync/atomic"
	"time"
)

// A call batch is a CallBatch request with acquires and releases that were ready at the same moment.
// The goroutine of its first call, the leader, yields the processor so that other runnable calls can
// join. It then sends the batch. No call waits for a timer or for an earlier batch.

const (
	callBatchMethod = "redlock.v1.CallBatchService/CallBatch"
	// batchedCallTimeout is the proxy's deadline for each call in a batch. It is below callTimeout, so
	// that the other results still arrive if one call is slow.
	batchedCallTimeout = callTimeout - 200*time.Millisecond
	// maxYields limits how often a leader yields, because each yield is slow in a CPU-bound program.
	maxYields = 4

	callBatchPrefix, callBatchSuffix = `{"calls":[`, `]}`
)

var (
	errNotBatched = errors.New("the call must be sent singly")
	errMustQueue  = errors.New("the acquire must wait outside a batch")
)

// callBatcher collects the calls to one proxy into batches.
type callBatcher struct {
	// inFlight counts the batchable calls in progress, including those that are sent singly.
	inFlight atomic.Int32
	// yield is runtime.Gosched. Tests replace it to control which calls share a batch.
	yield func()

	mu sync.Mutex
	// open is the batch that new calls join, or nil.
	open *callBatch
	// disabledUntil is the time until which calls are sent singly because the proxy rejected a batch.
	disabledUntil time.Duration
}

// callBatch is one call batch. The batcher's mutex guards it while it is open. After that, only its
// leader uses it until done is closed.
type callBatch struct {
	calls []*batchedCall
	// size is an upper bound on the length of the request body, in bytes.
	size    int
	hasWait bool
	// done is closed once the result or the error of every call is set.
	done chan struct{}
}

// batchedCall is an acquire or release in a batch.
type batchedCall struct {
	// encoded is the JSON form of a callRequest.
	encoded []byte
	// closer is the interruption state of an acquire, or nil for a release.
	closer *halfCloser
	result callResult
	err    error
}

// trackCall counts a call as in flight until the returned function runs.
func (b *callBatcher) trackCall() func() {
	b.inFlight.Add(1)
	return func() { b.inFlight.Add(-1) }
}

// callInBatch sends a call together with the others that are ready, and waits for its result even if
// the call is interrupted. The error is errNotBatched if the call must be sent singly instead.
// Canceling ctx cancels the whole batch. The caller must have called trackCall.
func (p *proxy) callInBatch(ctx context.Context, request callRequest, closer *halfCloser) (callResult, error) {
	if p.batcher.inFlight.Load() == 1 {
		return callResult{}, errNotBatched
	}
	call := &batchedCall{closer: closer, err: errNotBatched}
	// A callRequest always encodes.
	call.encoded, _ = json.Marshal(request)
	switch batch, isLeader := p.batcher.join(call, request.Acquire != nil && request.Acquire.Wait > 0); {
	case isLeader:
		p.batcher.collect(batch)
		if len(batch.calls) > 1 {
			p.sendCalls(ctx, batch)
		}
		close(batch.done)
	case batch != nil:
		<-batch.done
	}
	return call.result, call.err
}

// join adds a call to the open batch, or makes it the leader of a new one if it does not fit. The
// batch is nil while batching is disabled.
func (b *callBatcher) join(call *batchedCall, hasWait bool) (batch *callBatch, isLeader bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.disabledUntil > 0 && now() < b.disabledUntil {
		return nil, false
	}
	size := len(call.encoded) + len(",")
	isLeader = b.open == nil || !fitsInBatch(len(b.open.calls)+1, b.open.size+size)
	if isLeader {
		b.open = &callBatch{size: len(callBatchPrefix + callBatchSuffix), done: make(chan struct{})}
	}
	batch = b.open
	batch.calls, batch.size, batch.hasWait = append(batch.calls, call), batch.size+size, batch.hasWait || hasWait
	return batch, isLeader
}

// collect yields for as long as calls join a batch, and then closes it to new calls.
func (b *callBatcher) collect(batch *callBatch) {
	b.mu.Lock()
	defer b.mu.Unlock()
	for yields, length := 0, 0; yields < maxYields && length < len(batch.calls) && b.open == batch; yields++ {
		length = len(batch.calls)
		b.mu.Unlock()
		b.yield()
		b.mu.Lock()
	}
	if b.open == batch {
		b.open = nil
	}
}

// sendCalls sends a batch and sets the outcome of its calls. A call that must be sent singly keeps
// errNotBatched. So does an interrupted one, whose own context then prevents the request.
func (p *proxy) sendCalls(ctx context.Context, batch *callBatch) {
	pool := p.calls
	if batch.hasWait {
		pool = p.waitBatches
	}
	body := batch.encode(make([]byte, 0, batch.size))
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	// A batch can wait for a connection, so remove interrupted calls only once it has one.
	var once sync.Once
	var gotConn atomic.Bool
	ctx = httptrace.WithClientTrace(ctx, &httptrace.ClientTrace{GotConn: func(info httptrace.GotConnInfo) {
		gotConn.Store(true)
		once.Do(func() { batch.removeInterrupted(body) })
		if len(batch.calls) == 0 {
			// The transport writes a request even if its context is done.
			cancel()
			_ = info.Conn.Close()
		}
	}})
	var response callBatchResponse
	secrets, err := p.sendBatch(ctx, pool, callBatchMethod, body, &response)
	if err == errBatchRejected {
		p.batcher.reject(batch)
		return
	}
	markUnsent(err, gotConn.Load())
	if failed, ok := err.(*Unavailable); ok {
		// Some calls may have finished before the batch as a whole failed.
		failed.isProxyResponse = false
	}
	if err == nil && len(response.Results) != len(batch.calls) {
		err = p.resultCountError(callBatchMethod, len(response.Results), len(batch.calls), "calls")
	}
	for i, call := range batch.calls {
		if call.err = err; err == nil {
			call.result = response.Results[i]
		}
		if failed := call.result.Failed; failed != nil {
			call.err = p.toError(failed.toErrorResponse(), secrets())
		}
	}
}

// reject disables batching after the proxy or a gateway has rejected a batch.
func (b *callBatcher) reject(batch *callBatch) {
	for _, call := range batch.calls {
		if call.closer != nil {
			call.closer.leaveBatch()
		}
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	b.disabledUntil = now() + batchRetryInterval
}

// encode appends the CallBatch request to body.
func (b *callBatch) encode(body []byte) []byte {
	body = append(body, callBatchPrefix...)
	for i, call := range b.calls {
		if i > 0 {
			body = append(body, ',')
		}
		body = append(body, call.encoded...)
	}
	return append(body, callBatchSuffix...)
}

// removeInterrupted removes the interrupted calls from the batch and from its encoded body, and marks
// the others as sent. It pads the body with spaces, because its Content-Length is already set.
func (b *callBatch) removeInterrupted(body []byte) {
	all := b.calls
	b.calls = all[:0]
	for _, call := range all {
		if call.closer == nil || call.closer.enterBatch() {
			b.calls = append(b.calls, call)
		}
	}
	if len(b.calls) < len(all) {
		for i := len(b.encode(body[:0])); i < len(body); i++ {
			body[i] = ' '
		}
	}
}
