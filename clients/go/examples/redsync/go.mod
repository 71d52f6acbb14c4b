// A separate module, so that the client itself does not depend on redsync.
module redlockd/clients/go/examples/redsync

go 1.27

require (
	github.com/go-redsync/redsync/v4 v4.18.1
	github.com/gomodule/redigo v1.9.3
	redlockd/clients/go v0.0.0
)

replace redlockd/clients/go => ../..
