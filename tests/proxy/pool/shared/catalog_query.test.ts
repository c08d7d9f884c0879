/** When a background scan stops waiting for an idle connection. */
import { expect, test } from "bun:test";
import { queryCatalog } from "../../../../proxy/pool/shared/catalog_query.ts";

type Poll = { readonly acquireId: number; readonly idleCount?: number };

/** Returns how many polls preceded the query. `stateAt` describes a pool of one connection. */
async function pollsBeforeQuery(stateAt: (poll: number) => Poll, isExhausted = false) {
  let polls = 0;
  const users = () => {
    const { acquireId, idleCount = 0 } = stateAt(polls++);
    const pool = {
      connections: Object.assign([{ acquireId }], { hasOpen: true, idleCount }),
      capacity: { isExhausted },
    };
    const engine = { process: { isClosing: false }, gate: { isPaused: () => false } };
    const settings = { mode: "session" };
    return [{ pools: [pool], pool: () => pool, engine, settings, runQuery: async () => [] }];
  };
  // The scan's timers do not keep the process alive.
  const keepAlive = setInterval(() => {}, 1000);
  await queryCatalog(users as never, 0 as never, "SELECT").finally(() => clearInterval(keepAlive));
  return polls;
}

test("it waits for a long statement instead of opening a connection", async () => {
  expect(await pollsBeforeQuery((poll) => ({ acquireId: 1, idleCount: +(poll === 9) }))).toBe(10);
});

test("it opens a connection if clients acquire each one as soon as it is released", async () => {
  expect(await pollsBeforeQuery((poll) => ({ acquireId: poll }))).toBe(3);
});

test("it keeps waiting in a busy session pool that has no room", async () => {
  const stateAt = (poll: number) => ({ acquireId: poll, idleCount: +(poll === 9) });
  expect(await pollsBeforeQuery(stateAt, true)).toBe(10);
});
