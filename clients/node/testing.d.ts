// Types for `import`. The API is documented in `testing.d.cts`.

export * from "./testing.cjs";
