// Package testhook gives the test double access to a client without adding to the public API.
package testhook

import "net/http"

// Connect routes all requests of a new *redlockd.Client to a transport and disables its retries. It
// returns a function that makes the client report a lease as lost. Package redlockd sets Connect.
var Connect func(client any, transport http.RoundTripper) (lose func(lockID string))
