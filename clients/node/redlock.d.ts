// Types for `import`. The API is documented in `redlock.d.cts`.

export * from "./redlock.cjs";
export { Redlock as default } from "./redlock.cjs";
