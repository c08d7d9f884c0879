/** A `RecordStore` in etcd, which only the leader can write. */

import { type RecordStore, writeConflict } from "../../core/cluster/synchronous/record_store.ts";
import type { EtcdClient } from "./client.ts";
import { type Change, type Condition, KEYS } from "./store.ts";

/** `leaderRevision` is that of the leader key while this pgpool holds it. */
export function etcdRecordStore(
  client: Pick<EtcdClient, "send">,
  key: string,
  leaderRevision: () => number | undefined,
): RecordStore {
  const transact = async (conditions: readonly Condition[], changes: readonly Change[]) => {
    const response = await client.send({ kind: "write", conditions, changes });
    if (response.kind === "failed") throw new Error(`etcd request failed: ${response.why}`);
    if (response.kind !== "written" || !response.isDone) throw writeConflict();
    return response.contents.entries;
  };
  return {
    async read() {
      const leader = { key: KEYS.leader, modified: leaderRevision() ?? -1 };
      const entry = (await transact([], [])).find((each) => each.key === key);
      return {
        text: entry?.value ?? "",
        async replace(value) {
          const unchanged = { key, modified: entry?.modified ?? 0 };
          await transact([leader, unchanged], [{ kind: "put", key, value, lease: undefined }]);
        },
      };
    },
  };
}
