import * as redlockd from "redlockd";

await redlockd.using("orders/42", (lease) => console.log(`token ${lease.token}`));
