module redlockd/clients/go

go 1.19
