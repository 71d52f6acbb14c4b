import redlockd

with redlockd.lock("orders/42") as lease:
    print("token", lease.token)
