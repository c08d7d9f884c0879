import { expect, test } from "bun:test";
import { setImmediate } from "node:timers/promises";
import { MajorityStore } from "../../../watchdog/network/majority_store.ts";
import { rngOf } from "../../random.ts";

const ids = [0, 1, 2];

function clusterOf(transmit: (deliver: () => void) => void) {
  const files = new Map<number, Uint8Array>();
  const running = new Map<number, MajorityStore>();
  const warnings: string[] = [];
  const restart = (self: number) => {
    const store: MajorityStore = new MajorityStore({
      self,
      remotes: ids.filter((id) => id !== self),
      file: {
        path: `file${self}`,
        read: () => files.get(self),
        write: (text) => void files.set(self, Buffer.from(text)),
      },
      send: (to, message) => transmit(() => running.get(to)?.receive(self, message)),
      isActive: () => running.get(self) === store,
      warn: (message) => void warnings.push(message),
      timeoutMs: 500,
    });
    running.set(self, store);
    return store;
  };
  return { files, running, warnings, restart };
}

test("no acknowledged write is lost with concurrent writers, restarts, and lost or reordered messages", async () => {
  let writes = 0;
  for (let seed = 1; seed <= 100; seed++) {
    const rng = rngOf(seed);
    const inFlight: (() => void)[] = [];
    let isReliable = false;
    const { running, restart } = clusterOf((deliver) =>
      isReliable ? deliver() : inFlight.push(deliver),
    );
    const acknowledged: string[] = [];
    const append = async (node: number, item: string) => {
      const { text, replace } = await (running.get(node) ?? restart(node)).read();
      await replace(`${text} ${item}`);
      acknowledged.push(item);
    };
    for (let step = 0; step < 500; step++) {
      if (rng(15) === 0) append(rng(3), `${step}`).catch(() => {}); // conflicts are expected
      if (rng(60) === 0) restart(rng(3));
      const [deliver] = inFlight.splice(rng(inFlight.length), 1);
      if (rng(8) > 0) deliver?.();
      await setImmediate();
    }
    isReliable = true;
    const items = (await restart(rng(3)).read()).text.split(" ");
    expect({ seed, lost: acknowledged.filter((item) => !items.includes(item)) }).toEqual({
      seed,
      lost: [],
    });
    writes += acknowledged.length;
  }
  expect(writes).toBeGreaterThan(100);
}, 120_000);

test("a node with a corrupt file does not count for the majority", async () => {
  const { files, warnings, restart } = clusterOf((deliver) => deliver());
  restart(1);
  files.set(1, Buffer.from("{"));
  await expect(restart(0).read()).rejects.toThrow("no majority: 1 of 3");
  expect(warnings).toEqual(["could not use file1"]);
});
