// Usage from CommonJS. `../../check` compiles this file to verify the `require` type declarations.

import { Client, Lease } from "redlockd";
import { RedlockdCoordinator } from "redlockd/node-cron";
import Redlock from "redlockd/redlock";
import { FakeService } from "redlockd/testing";

const client: Client = new FakeService().client();
export const coordinator = new RedlockdCoordinator(client);
export const lease: Promise<Lease> = client.lock("a");
export const retries: number = new Redlock([], { client }).settings.retryCount;
