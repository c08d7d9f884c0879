import { describe, expect, test } from "bun:test";
import { fstatSync } from "node:fs";
import type { AcceptedSocket } from "../../../proxy/transport/conn.ts";
import { closeDescriptor, socketPair } from "../../../proxy/transport/kernel/pair.ts";
import type { MainApi } from "../../../proxy/workers/rpc_api.ts";
import { WorkerProcess } from "../../../proxy/workers/worker_process.ts";

const start = (
  file: string,
  lookMs?: number,
  onReturned: (clients: readonly AcceptedSocket[]) => void = () => {},
  argument = "60",
) =>
  WorkerProcess.start(
    { file, args: [argument] },
    {
      handlers: {} as MainApi,
      respond: () => Promise.reject(new Error("nobody asks")),
      onReturned,
    },
    lookMs,
  );
const onLinux = test.skipIf(process.platform !== "linux");

onLinux("a worker that has stopped answering is killed", async () => {
  const worker = await start("sleep", 5);
  expect(await worker.exited).toBe("it stopped responding and was killed");
});

onLinux("a program that cannot be run has ended, and takes no client", async () => {
  const worker = await start("/nowhere/pgpool");
  expect(await worker.exited).toContain("ENOENT");
  expect(() => worker.sendClient({ descriptor: -1, kind: "tcp" })).toThrow("the worker has exited");
});

describe("when a worker dies", () => {
  /** Gives it a client. Returns what it gives back, and whether that is the client's socket. */
  async function givenBack(file: string, argument: string, kill: (worker: WorkerProcess) => void) {
    const returned = Promise.withResolvers<readonly AcceptedSocket[]>();
    const worker = await start(file, undefined, returned.resolve, argument);
    const [descriptor, other] = socketPair();
    const { ino } = fstatSync(descriptor);
    const client = { descriptor, kind: "unix" } as const;
    worker.sendClient(client);
    kill(worker);
    const clients = await returned.promise;
    expect(() => worker.sendClient(client)).toThrow("the worker has exited");
    closeDescriptor(other);
    return clients.map(({ kind, descriptor }) => {
      const isSame = fstatSync(descriptor).ino === ino;
      closeDescriptor(descriptor);
      return { kind, isSame };
    });
  }

  onLinux("a client that it has not received is there for another one", async () => {
    const clients = await givenBack("sleep", "60", (worker) => worker.kill());
    expect(clients).toEqual([{ kind: "unix", isSame: true }]);
  });

  onLinux("a client that it has received is not, as they may have talked", async () => {
    const program = `${import.meta.dir}/mock_worker.ts`;
    expect(
      await givenBack(process.execPath, program, (worker) => worker.calls.notify("terminateAll")),
    ).toEqual([]);
  });
});
