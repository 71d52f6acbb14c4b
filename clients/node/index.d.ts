// Types for `import`. The API is documented in `index.d.cts`.

export * from "./index.cjs";
