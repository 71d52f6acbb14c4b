// Types for `import`. The API is documented in `node-cron.d.cts`.

export * from "./node-cron.cjs";
