// Recorded by `tools/record-api ad4384d`. Do not edit.
import type { Client } from "./index.cjs";
export class FakeService {
  isAvailable: boolean;
  client(options?: { owner?: string }): Client;
  occupy(name: string, options?: { owner?: string }): () => void;
  lose(name: string): void;
  isHeld(name: string): boolean;
}
