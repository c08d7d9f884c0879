/** Builds observed clusters in which node 0 is the primary on timeline 2. */
import { nodeId } from "../../../core/base/state.ts";
import type {
  Member,
  ObservedCluster,
  ObservedServer,
} from "../../../core/failover/replication/observed_cluster.ts";
import type {
  Slot,
  SlotServer,
  SlotSyncSettings,
} from "../../../core/failover/replication/slots.ts";

type Given = Record<string, unknown>;

export const slot = (name: string, given: Partial<Slot> = {}): Slot => ({
  name,
  isPhysical: true,
  isActive: false,
  isTemporary: false,
  retainedBytes: 0,
  isFailover: false,
  isSynced: false,
  invalidationReason: undefined,
  ...given,
});

export const failoverSlot = (given: Partial<Slot> = {}): Slot =>
  slot("cdc", { isPhysical: false, isFailover: true, ...given });

export const slotSync = (given: Partial<SlotSyncSettings> = {}): SlotSyncSettings => ({
  isEnabled: true,
  hasFeedback: true,
  hasLogicalWal: true,
  lacksDbname: false,
  standbySlots: [],
  ...given,
});

export const slotServer = (node: number, given: Partial<SlotServer> = {}): SlotServer => ({
  node: nodeId(node),
  slotName: `s${node}`,
  slots: [],
  maxWalBytes: 2 ** 30,
  slotSync: slotSync(),
  ...given,
});

export const writable = (given: Given = {}): Given => ({
  ...{ systemIdentifier: "1", timeline: 2, slotName: "", slots: [], maxWalBytes: 2 ** 30 },
  ...{ syncNames: "", syncCount: 0, standby: undefined },
  ...given,
});

/** `given` can have the fields of the member, the server and the standby. */
export const behind = (upstream: number | undefined, given: Given = {}): Given =>
  writable({
    ...given,
    standby: {
      ...{
        upstreams: [upstream],
        role: upstream === 0 ? "primary" : undefined,
        mayRecordRole: true,
        lsn: 0n,
        isReplaying: true,
      },
      ...{ isStreaming: true, ...given },
    },
  });

export const absent = (given: Given = {}): Given => ({
  isAbsent: true,
  isAttached: false,
  ...given,
});

export function clusterOf(...servers: Given[]): ObservedCluster {
  const members = servers.map((given, id): Member => {
    const node = nodeId(id);
    const server = given["isAbsent"] ? undefined : ({ ...given, node } as ObservedServer);
    return {
      applicationName: `server${id}`,
      isAttached: true,
      isManaged: true,
      ...given,
      node,
      server,
    };
  });
  return { primary: nodeId(0), members, mayBeContested: false, managesFailoverSlots: false };
}
