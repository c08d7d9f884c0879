/** A mock worker with one client, which disconnects when clients are terminated. */
import { adoptDescriptor } from "../../../proxy/transport/bun.ts";
import { receiveDescriptor } from "../../../proxy/transport/kernel/fd_passing.ts";
import { descriptors, type MainApi } from "../../../proxy/workers/rpc_api.ts";
import { RpcChannel } from "../../../proxy/workers/rpc_channel.ts";

const left = Promise.withResolvers<void>();
const duties = {
  ping() {},
  /** Receives a client, and dies. */
  terminateAll() {
    receiveDescriptor(descriptors.clients);
    process.kill(process.pid, "SIGKILL");
  },
  begin: () => ({
    clients: 1,
    busy: 0,
    given: 0,
    freeSlots: 0,
    waiting: 0,
    waitingSince: Infinity,
  }),
  quiesce: () => left.promise.then(() => ({ id: 1, empty: true })),
  drain: () => new Promise(() => {}),
  rejectWaiting: () => left.resolve(),
  release() {},
};
const conn = await adoptDescriptor(descriptors.calls, { kind: "unix" }, new Uint8Array());
new RpcChannel<MainApi>(conn, duties, () => process.exit(0));
