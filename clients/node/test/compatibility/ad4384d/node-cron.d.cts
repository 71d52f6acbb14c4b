// Recorded by `tools/record-api ad4384d`. Do not edit.
import type { Client, Lease } from "./index.cjs";
export interface CoordinatorOptions {
  onError?: (error: Error, key: string) => void;
}
export class RedlockdCoordinator {
  constructor(client: Client, options?: CoordinatorOptions);
  shouldRun(key: string, ttlMs: number): Promise<boolean>;
  onComplete(key: string): Promise<void>;
  lease(context: { date: Date; task?: { name?: string } }): Lease | undefined;
}
