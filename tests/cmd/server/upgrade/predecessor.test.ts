/** The new process of `pgpool upgrade`, against a scripted old process. */
import { expect, test } from "bun:test";
import {
  inheritanceVariable,
  openChannel,
  type UpgradeMessage,
} from "../../../../cmd/server/upgrade/handover.ts";
import { Predecessor } from "../../../../cmd/server/upgrade/predecessor.ts";
import type { Config } from "../../../../core/config/schema.ts";
import { socketPair } from "../../../../proxy/transport/kernel/pair.ts";

const config = { backend_clustering_mode: "streaming_replication", use_watchdog: false } as Config;
const version6 = { disabled: [], blocks: [] };
const version7 = { ...version6, addresses: {} };

/** Runs the startup of a new process, and returns the messages that the old one receives. */
async function upgradeFrom(state: object): Promise<readonly UpgradeMessage[]> {
  const [oldEnd, newEnd] = socketPair();
  const received: UpgradeMessage[] = [];
  const ended = Promise.withResolvers<void>();
  const old = await openChannel(oldEnd, {
    onMessage(message) {
      if (message.kind !== "reload") received.push(message);
      if (message.kind === "node_wanted") old.send({ kind: "node", hasPrimary: true });
      else ended.resolve();
    },
    onInvalid: ({ why }) => ended.reject(new Error(why)),
    onClose() {},
  });
  const inherited = JSON.stringify({ channel: newEnd, sockets: [], ...state });
  const predecessor = await Predecessor.connect({ [inheritanceVariable]: inherited });
  await predecessor?.takeControl(config).then(
    () => predecessor.takeOver(),
    (error) => predecessor.reportFailure(error),
  );
  await ended.promise;
  return received;
}

const linuxTest = test.skipIf(process.platform !== "linux");

linuxTest("takes over from 0.7.0", async () => {
  expect(await upgradeFrom(version7)).toEqual([{ kind: "node_wanted" }, { kind: "started" }]);
});

linuxTest.each([version6, {}])(
  "refuses an older release before it takes control: %j",
  async (state) => {
    const why = expect.stringMatching(
      /0\.7\.0 or later: restart pgpool, or upgrade to 0\.7\.0 first/,
    );
    expect(await upgradeFrom(state)).toEqual([{ kind: "failed", why }]);
  },
);
