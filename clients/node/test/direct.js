// Observes the requests that the main thread writes itself.

import net from "node:net";

/** The local ports of this thread's open connections that have carried a request. */
const ports = new Set();
let releases = 0;

const { write } = net.Socket.prototype;
net.Socket.prototype.write = function (data, ...rest) {
  if (typeof data === "string" && data.startsWith("POST /redlock")) {
    const port = this.localPort;
    if (!ports.has(port)) this.once("close", () => ports.delete(port));
    ports.add(port);
    if (data.includes('"lockId"')) releases++;
  }
  return write.call(this, data, ...rest);
};

/** Returns whether a call that a mock has received came from this thread. */
export const isDirect = ({ socket }) => ports.has(socket.remotePort);

/** Uses a client until it has acquired and released a lock from this thread. */
export async function warmUp(client) {
  const before = releases;
  const deadline = performance.now() + 20_000;
  while (releases === before) {
    if (performance.now() > deadline) throw new Error("timed out waiting for a direct call");
    await client.using("warm-up", () => {});
  }
}
