module redlockd/clients/go

go 1.27
