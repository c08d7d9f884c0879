/** Isolation of unexpected internal exceptions. */
import { expect, jest, spyOn, test } from "bun:test";
import { decodeBackend, errorResponse } from "../../../../core/wire/backend.ts";
import type { Frame } from "../../../../core/wire/frame.ts";
import { encodeFrontend } from "../../../../core/wire/frontend.ts";
import type { Client } from "../../../../proxy/client/connection/client.ts";
import { runIsolated } from "../../../../proxy/session/handler/guarded.ts";
import { type EngineFixture, engineFixture } from "../../engine_fixture.ts";

const wordsOf = (frames: readonly Frame[]) =>
  frames.map((frame) => {
    const message = decodeBackend(frame);
    if (message.kind !== "ErrorResponse") return message.kind;
    return message.fields.map(({ value }) => value).join(" ");
  });

const error = () => {
  throw new TypeError("a mistake of ours");
};

type Unlucky = { readonly fixture: EngineFixture; readonly client: Client };

/** Where it happens, and who calls us there. */
const callbacks: readonly (readonly [where: string, make: (unlucky: Unlucky) => void])[] = [
  [
    "a statement of the client's",
    ({ client }) => spyOn(client.session.router, "decide").mockImplementation(error),
  ],
  [
    "an answer of the server's",
    ({ client }) => spyOn(client.session.router, "onReady").mockImplementation(error),
  ],
  [
    "what receives from the client, before its session",
    ({ fixture }) => spyOn(fixture.engine.meters, "nextWeight").mockImplementationOnce(error),
  ],
  [
    "what receives from the server, before the session",
    ({ client }) => spyOn(client.session, "fromNode").mockImplementation(error),
  ],
  [
    "what is done every second",
    ({ client }) => spyOn(client.session, "tick").mockImplementation(error),
  ],
  [
    "what follows from a change of the cluster",
    ({ fixture, client }) => {
      spyOn(client.servers, "clusterChanged").mockImplementation(error);
      fixture.engine.publish(fixture.engine.state);
    },
  ],
  [
    "what is awaited",
    ({ fixture, client }) => {
      spyOn(fixture.engine.cluster.servers, "acceptsConnections").mockRejectedValue(
        new TypeError("a mistake of ours"),
      );
      const server = client.set.backends[0]?.conn.handler;
      server?.onData(errorResponse({ severity: "FATAL", code: "57P01", message: "good-bye" }));
      server?.onClose();
    },
  ],
];

test.each(callbacks)(
  "an exception in %s terminates only that client, with XX000",
  async (_, make) => {
    const fixture = engineFixture();
    const [unlucky, other] = [await fixture.connect(), await fixture.connect()];
    const [client] = fixture.engine.clients.inSession;
    if (client === undefined) throw new Error("nobody is served");
    make({ fixture, client });

    if (!unlucky.closed) unlucky.send(encodeFrontend({ kind: "Query", sql: "SELECT 1" }));
    const words = wordsOf(await unlucky.end());
    expect(words.at(-1)).toContain("FATAL");
    expect(words.at(-1)).toContain("XX000 internal error");
    const lines = fixture.logged.filter((line) => line.includes("a mistake of ours"));
    expect(lines).toHaveLength(1);
    expect(lines[0]).toContain("ERROR:  internal error");

    const response = ["RowDescription", "DataRow", "CommandComplete", "ReadyForQuery"];
    expect(wordsOf(await other.query("SELECT 1"))).toEqual(response);
    expect(wordsOf(await (await fixture.connect()).query("SELECT 2"))).toContain("ReadyForQuery");
    fixture.engine.terminateAll();
    await fixture.engine.untilEmpty();
  },
);

test.each([
  ["what is done every second", "tick", () => jest.advanceTimersByTime(1000)],
  [
    "what follows from a change of the cluster",
    "clusterChanged",
    ({ engine }: EngineFixture) => engine.publish(engine.state),
  ],
] as const)("an exception in %s does not abort the round", async (_, method, round) => {
  jest.useFakeTimers();
  try {
    const fixture = engineFixture();
    const [unlucky, other] = [await fixture.connect(), await fixture.connect()];
    const [first, second] = fixture.engine.clients.inSession;
    if (first === undefined || second === undefined) throw new Error("nobody is served");
    const [failed, went] = [first, second].map((client) =>
      method === "tick" ? spyOn(client.session, method) : spyOn(client.servers, method),
    );
    failed?.mockImplementation(error);
    round(fixture);
    expect(failed).toHaveBeenCalledTimes(1);
    expect(went).toHaveBeenCalledTimes(1);
    expect([unlucky.closed, other.closed]).toEqual([true, false]);
    fixture.engine.terminateAll();
    await fixture.engine.untilEmpty();
  } finally {
    jest.useRealTimers();
  }
});

test("an exception in the work of one session does not reach another that has caused it", () => {
  const tasks: (() => void)[] = [];
  const work = () => runIsolated({ soon: (task) => tasks.push(task) }, error);
  expect(work).not.toThrow();
  expect(tasks).toHaveLength(1);
  expect(tasks[0]).toThrow("a mistake of ours");
});
