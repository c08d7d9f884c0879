import { expect, test } from "bun:test";
import { Heartbeats } from "../../../watchdog/lifecheck/heartbeats.ts";
import { eventually, freePort } from "../../cluster/harness/machine.ts";

test("a heartbeat uses the cached address without a DNS lookup", async () => {
  const port = await freePort();
  const observed: string[] = [];
  const heartbeats = new Heartbeats({
    listen: { hosts: ["127.0.0.1"], port },
    targets: [{ host: "server1.invalid", port, device: "" }],
    from: { host: "server0", pgpoolPort: 9999 },
    intervalMs: 50,
    key: () => "",
    onHeartbeat: ({ host }) => void observed.push(host),
    now: Date.now,
    resolve: async () => ["::1", "127.0.0.1"],
    warn() {},
  });
  await heartbeats.start();
  await eventually(() => observed.length > 0).finally(() => heartbeats.stop());
  expect(observed[0]).toBe("server0");
});
