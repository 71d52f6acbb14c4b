package redlockd

import (
	"context"
	"crypto/tls"
	"net"
	"net/http/httptrace"
	"sync"
)

// halfCloser interrupts an Acquire request by closing only the sending side of its connection. The
// proxy then cancels the request, but the client can still read a grant that was in transit and
// release it. A full close would lose that grant and leave the lock held.
type halfCloser struct {
	cancel context.CancelFunc

	mu sync.Mutex
	// connection is nil as long as no byte of the request can have been sent.
	connection    net.Conn
	hasResponse   bool
	isInterrupted bool
	// isInBatch is set if the request was sent in a call batch. Other calls share that connection, so
	// an interruption leaves it open.
	isInBatch bool
}

// trace returns the context for the request. The context records which connection the request uses.
func (h *halfCloser) trace(ctx context.Context) context.Context {
	ctx, h.cancel = context.WithCancel(ctx)
	return httptrace.WithClientTrace(ctx, &httptrace.ClientTrace{GotConn: h.gotConn, GotFirstResponseByte: h.gotResponse})
}

func (h *halfCloser) gotConn(info httptrace.GotConnInfo) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.isInterrupted {
		// The transport writes a request even if its context is done, so close the connection too.
		h.cancel()
		_ = info.Conn.Close()
		return
	}
	h.connection = info.Conn
}

func (h *halfCloser) gotResponse() {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.hasResponse = true
}

// enterBatch records that the request is being sent in a call batch. It returns false if the request
// was interrupted and must not be sent.
func (h *halfCloser) enterBatch() bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.isInBatch = !h.isInterrupted
	return h.isInBatch
}

// leaveBatch records that the call batch was rejected, so that the request counts as unsent again.
func (h *halfCloser) leaveBatch() {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.isInBatch = false
}

// wasSent reports whether the proxy may have received the request.
func (h *halfCloser) wasSent() bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.connection != nil || h.isInBatch
}

// interrupt half-closes the connection, or prevents the request from being sent if it has none yet.
func (h *halfCloser) interrupt() {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.isInterrupted = true
	switch {
	case h.connection == nil:
		h.cancel()
	case !h.hasResponse:
		closeWrite(h.connection)
	}
}

// closeWrite closes the sending side of a connection.
func closeWrite(connection net.Conn) {
	if encrypted, ok := connection.(*tls.Conn); ok {
		// This fails only if the connection is already closed.
		_ = encrypted.CloseWrite()
		connection = encrypted.NetConn()
	}
	if half, ok := connection.(interface{ CloseWrite() error }); ok {
		_ = half.CloseWrite()
	}
}
