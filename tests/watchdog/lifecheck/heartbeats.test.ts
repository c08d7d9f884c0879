import { expect, test } from "bun:test";
import { Heartbeats } from "../../../watchdog/lifecheck/heartbeats.ts";
import { eventually, freePort } from "../../cluster/harness/machine.ts";

test("a heartbeat uses the cached address without a DNS lookup", async () => {
  const port = await freePort();
  const heard: string[] = [];
  const heartbeats = new Heartbeats({
    places: { hosts: ["127.0.0.1"], port },
    targets: [{ host: "server1.invalid", port, device: "" }],
    from: { host: "server0", pgpoolPort: 9999 },
    everyMs: 50,
    key: () => "",
    hear: ({ host }) => void heard.push(host),
    now: Date.now,
    resolve: async () => ["::1", "127.0.0.1"],
    complain() {},
  });
  await heartbeats.start();
  await eventually(() => heard.length > 0).finally(() => heartbeats.stop());
  expect(heard[0]).toBe("server0");
});
