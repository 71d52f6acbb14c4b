/**
 * Whether the program runs under Bun or Deno. There, each thread has its own monotonic clock,
 * `os.uptime()` counts whole seconds, and `parentPort` is not a real `MessagePort`.
 */
export const IS_BUN_OR_DENO = "bun" in process.versions || "deno" in process.versions;
