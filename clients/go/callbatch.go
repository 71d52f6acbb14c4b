package redlockd

import (
	"context"
	"encoding/json"
	"errors"
	"net/http/httptrace"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

// A call batch is a CallBatch request with acquires and releases that were ready at the same moment.
// The goroutine of its first call, the leader, waits until its lane has a free connection, and yields
// the processor so that other runnable calls can join. It then sends the batch, without any timer.
//
// A response wakes many goroutines, whose callers often make their next call at once. A yield does not
// let them run first, because an idle processor resumes the leader immediately. The leader therefore
// also waits until they have run. That takes no I/O, so a slow call delays no other batch.

const (
	callBatchMethod = "redlock.v1.CallBatchService/CallBatch"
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
	clock leaseClock

	mu sync.Mutex
	// defaultLane serves the lock names that match no key of prefixLanes.
	defaultLane *lane
	prefixLanes map[string]*lane
	// disabledUntil is the time until which calls are sent singly because the proxy rejected a batch.
	disabledUntil time.Duration
}

// callBatch is one call batch. The batcher's mutex guards it while it is open. After that, only its
// leader uses it until done is closed.
type callBatch struct {
	calls []*batchedCall
	// size is an upper bound on the length of the request body, in bytes.
	size int
	// sent is the time at which the batch stopped waiting for a connection.
	sent time.Duration
	// done is closed once the result or the error of every call is set.
	done chan struct{}
	// waiting counts the calls that have not resumed with their result.
	waiting *sync.WaitGroup
}

// batchedCall is an acquire or release in a batch.
type batchedCall struct {
	// encoded is the JSON form of a callRequest.
	encoded []byte
	// attempt is the state of an acquire, or nil for a release.
	attempt *attempt
	result  callResult
	err     error
}

// trackCall counts a call as in flight until the returned function runs.
func (b *callBatcher) trackCall() func() {
	b.inFlight.Add(1)
	return func() { b.inFlight.Add(-1) }
}

// callInBatch sends a call together with the others that are ready, and waits for its result even if
// the call is interrupted. It also returns a time before the batch was sent. The error is
// errNotBatched if the call must be sent singly instead. Canceling ctx cancels the whole batch. The
// caller must have called trackCall.
func (p *proxy) callInBatch(ctx context.Context, lane *lane, request callRequest, current *attempt) (callResult, time.Duration, error) {
	if p.batcher.inFlight.Load() == 1 {
		return callResult{}, 0, errNotBatched
	}
	call := &batchedCall{attempt: current, err: errNotBatched}
	// A callRequest always encodes.
	call.encoded, _ = json.Marshal(request)
	batch, isLeader := p.batcher.join(lane, call)
	if batch == nil {
		return callResult{}, 0, errNotBatched
	}
	if isLeader {
		p.leadBatch(ctx, lane, batch)
	}
	<-batch.done
	batch.waiting.Done()
	return call.result, batch.sent, call.err
}

// leadBatch keeps a batch open until its lane has a free connection, and then sends it.
func (p *proxy) leadBatch(ctx context.Context, lane *lane, batch *callBatch) {
	defer close(batch.done)
	err := p.takePermit(ctx, lane.connections)
	batch.sent = p.clock.now()
	p.batcher.collect(lane, batch)
	if err != nil {
		for _, call := range batch.calls {
			call.err = err
		}
		return
	}
	defer lane.connections.release()
	if len(batch.calls) > 1 {
		p.sendCalls(ctx, batch)
		lane.woken.Store(batch.waiting)
	}
}

// join adds a call to the open batch, or makes it the leader of a new one if it does not fit. The
// batch is nil while batching is disabled.
func (b *callBatcher) join(lane *lane, call *batchedCall) (batch *callBatch, isLeader bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.disabledUntil > 0 && b.clock.now() < b.disabledUntil {
		return nil, false
	}
	size := len(call.encoded) + len(",")
	isLeader = lane.open == nil || !fitsInBatch(len(lane.open.calls)+1, lane.open.size+size)
	if isLeader {
		lane.open = &callBatch{
			size: len(callBatchPrefix + callBatchSuffix), done: make(chan struct{}), waiting: new(sync.WaitGroup),
		}
	}
	batch = lane.open
	batch.waiting.Add(1)
	batch.calls, batch.size = append(batch.calls, call), batch.size+size
	return batch, isLeader
}

// collect lets the calls of the latest response resume, and yields for as long as calls join a batch.
// It then closes the batch to new calls.
func (b *callBatcher) collect(lane *lane, batch *callBatch) {
	if woken := lane.woken.Load(); woken != nil {
		woken.Wait()
	}

	b.mu.Lock()
	defer b.mu.Unlock()
	for yields, length := 0, 0; yields < maxYields && length < len(batch.calls) && lane.open == batch; yields++ {
		length = len(batch.calls)
		b.mu.Unlock()
		b.yield()
		b.mu.Lock()
	}
	if lane.open == batch {
		lane.open = nil
	}
}

// sendCalls sends a batch and sets the outcome of its calls. A call that must be sent singly keeps
// errNotBatched. So does an interrupted one, whose own context then prevents the request.
func (p *proxy) sendCalls(ctx context.Context, batch *callBatch) {
	hasAcquire := false
	for _, call := range batch.calls {
		if call.attempt != nil {
			call.attempt.dequeuedAt.Store(int64(batch.sent))
			hasAcquire = true
		}
	}
	if hasAcquire {
		ctx = resetIfUnanswered(ctx)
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
	secrets, err := p.sendBatch(ctx, p.calls, callBatchMethod, body, &response)
	if err == errBatchRejected {
		p.batcher.disable()
		batch.markRejected()
		return
	}
	if failed, ok := err.(*Invalid); ok && failed.mixedPrefixes != "" {
		p.batcher.addLanes(strings.Split(failed.mixedPrefixes, "\n"))
		batch.markRejected()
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
			p.calls.checkUnavailable(call.err)
		}
	}
}

// markRejected records that no call of the batch has run.
func (b *callBatch) markRejected() {
	for _, call := range b.calls {
		if call.attempt != nil {
			call.attempt.leaveBatch()
			call.attempt.dequeuedAt.Store(int64(never))
		}
	}
}

// disable suspends batching after the proxy or a gateway has rejected the method.
func (b *callBatcher) disable() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.disabledUntil = b.clock.now() + batchRetryInterval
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
		if call.attempt == nil || call.attempt.enterBatch() {
			b.calls = append(b.calls, call)
		}
	}
	if len(b.calls) < len(all) {
		for i := len(b.encode(body[:0])); i < len(body); i++ {
			body[i] = ' '
		}
	}
}
