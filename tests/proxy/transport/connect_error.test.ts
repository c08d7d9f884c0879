import { expect, test } from "bun:test";
import { runWithFewDescriptors } from "../../without_descriptors.ts";

/** Takes every descriptor, then connects to a server of its own, which is well. */
const script = `
import { createServer } from "node:net";
import { bunTransport } from "${import.meta.dir}/../../../proxy/transport/bun.ts";
import { nodeTransport } from "${import.meta.dir}/../../../proxy/transport/node.ts";
const server = createServer(() => {});
await new Promise((resolve) => server.listen(0, "127.0.0.1", resolve));
const target = { kind: "tcp", host: "127.0.0.1", port: server.address().port };
const outcome = (transport) =>
  transport.connect(target, { timeoutMs: 5000 }).then((conn) => conn.destroy(), ({ code }) => code);
const well = await outcome(bunTransport);
takeDescriptors();
console.log(well, await outcome(bunTransport), await outcome(nodeTransport));
process.exit(0);
`;

test("descriptor exhaustion is not a refused connection, in either transport", async () => {
  expect(await runWithFewDescriptors(script)).toBe("undefined EMFILE EMFILE");
});
