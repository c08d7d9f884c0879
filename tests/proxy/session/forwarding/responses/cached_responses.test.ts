/** Simple and extended-protocol requests that are served from the query cache. */
import { expect, test } from "bun:test";
import { QueryCache } from "../../../../../proxy/query_cache/query_cache.ts";
import { messageOf } from "../../../../golden/conversation.ts";
import { Fixture } from "../../../../golden/fixture.ts";
import { cacheParams } from "../../../query_cache/cache_params.ts";

/** A client of a pgpool whose query cache others use, too. */
function clientOf(cache: QueryCache) {
  let requested = 0;
  const fixture = new Fixture({ nodes: 1, cache, onNode: () => requested++ });
  /** Returns the types and the rows of the answer, and whether a server was asked. */
  const send = (...messages: readonly string[]) => {
    const from = fixture.seen.length;
    requested = 0;
    fixture.send(Buffer.concat(messages.map(messageOf)));
    fixture.settle();
    const output = Buffer.from(fixture.seen.subarray(from));
    let types = "";
    for (let at = 0; at < output.length; at += 1 + output.readInt32BE(at + 1))
      types += String.fromCharCode(output[at] as number);
    return {
      output: output.toString("latin1"),
      types,
      from: requested === 0 ? "memory" : "server",
    };
  };
  return { fixture, send };
}

const newCache = () => new QueryCache({ params: cacheParams, clock: () => 0 });
const sql = "SELECT n FROM t";
const simple = [`Q ${sql}`];
const run = (name: string) => [`B "" "${name}"`, "D P", 'E ""', "S"];
const parsed = [`P "" ${sql}`, ...run("")];

test.each([
  ["a Query", simple, "TDCZ"],
  ["an unnamed statement", parsed, "12TDCZ"],
  ["a named statement", run("s"), "2TDCZ"],
])("%s is answered from the cache until its table is written", (_, request, types) => {
  const cache = newCache();
  const [one, other] = [clientOf(cache), clientOf(cache)];
  for (const client of [one, other]) {
    client.send(`P "s" ${sql}`, "S");
    client.send(...request); // asks for the settings
  }
  const responses = () => [one, other, one, one, other].map(({ send }) => send(...request));
  const [first] = responses();
  expect(responses()).toEqual(Array(5).fill({ ...first, types, from: "memory" }));
  one.send("Q INSERT INTO t VALUES (1)");
  const later = one.send(...request);
  expect(later.from).toBe("server");
  expect(later.output).not.toBe(first?.output as string);
  expect(responses()).toEqual(Array(5).fill({ ...later, from: "memory" }));
});

test("a name stands for each client's own statement", () => {
  const cache = newCache();
  const [one, other] = [clientOf(cache), clientOf(cache)];
  const texts = ["SELECT generate_series(1, 2)", "SELECT generate_series(1, 5)"] as const;
  one.send(`P "s" ${texts[0]}`, "S");
  other.send(`P "s" ${texts[1]}`, "S");
  const types = () => [one, other].map(({ send }) => send(...run("s")).types);
  for (let i = 0; i < 6; i++) expect(types()).toEqual(["2TDDCZ", "2TDDDDDCZ"]);
  for (const { send } of [one, other, other]) expect(send(...run("s")).from).toBe("memory");
  one.send('C S "s"', `P "s" ${texts[1]}`, "S");
  for (let i = 0; i < 4; i++) expect(types()).toEqual(["2TDDDDDCZ", "2TDDDDDCZ"]);
});

test("a Query drops the unnamed statement, even on a cache hit", () => {
  const { send } = clientOf(newCache());
  for (let i = 0; i < 3; i++) for (const request of [simple, parsed, parsed]) send(...request);
  expect(send(...simple).from).toBe("memory");
  expect(send(...run("")).types).toBe("EZ");
});

test("in a transaction the response has its status", () => {
  const { send } = clientOf(newCache());
  for (let i = 0; i < 3; i++) send(...simple);
  send("Q BEGIN");
  for (let i = 0; i < 3; i++) expect(send(...simple).output.at(-1)).toBe("T");
  send("Q COMMIT");
  for (let i = 0; i < 3; i++) expect(send(...simple).output.at(-1)).toBe("I");
});

test("the rest of the chunk is also processed", () => {
  const { send } = clientOf(newCache());
  for (let i = 0; i < 3; i++) send(...simple);
  expect(send(...simple, "Q BEGIN", ...simple).types).toBe("TDCZCZTDCZ");
  expect(send(...simple).output.at(-1)).toBe("T");
});

test("an entry stored after thousands of setting changes by other clients is still removed", () => {
  const cache = newCache();
  const { send } = clientOf(cache);
  for (let i = 0; i < 3; i++) send(...simple);
  send("Q INSERT INTO t VALUES (1)");
  for (let i = 0; i < 2000; i++) cache.space(cache.versions.database("db"), `other ${i}`);
  for (let i = 0; i < 3; i++) send(...simple);
  expect(send(...simple).from).toBe("memory");
  cache.clear("command");
  expect(send(...simple).from).toBe("server");
});

test("an Execute with a row limit is neither cached nor answered from the cache", () => {
  const { send } = clientOf(newCache());
  send('P "s" SELECT generate_series(1, 3)', "S");
  const limited = ['B "" "s"', "D P", 'E "" 1', "S"];
  for (let i = 0; i < 4; i++) {
    expect(send(...limited)).toMatchObject({ types: "2TDsZ", from: "server" });
    expect(send(...run("s")).types).toBe("2TDDDCZ");
  }
  expect(send(...run("s")).from).toBe("memory");
});
