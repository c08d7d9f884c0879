/** Query cache hits for byte-identical requests. */
import { expect, test } from "bun:test";
import { QueryCache } from "../../../../../proxy/cache/query_cache.ts";
import { messageOf } from "../../../../golden/conversation.ts";
import { Stage } from "../../../../golden/stage.ts";
import { cacheParams } from "../../../cache/cache_params.ts";

/** A client of a pgpool whose query cache others use, too. */
function clientOf(cache: QueryCache) {
  let asked = 0;
  const stage = new Stage({ nodes: 1, cache, onNode: () => asked++ });
  /** Returns the types and the rows of the answer, and whether a server was asked. */
  const say = (...messages: readonly string[]) => {
    const from = stage.seen.length;
    asked = 0;
    stage.say(Buffer.concat(messages.map(messageOf)));
    stage.settle();
    const said = Buffer.from(stage.seen.subarray(from));
    let types = "";
    for (let at = 0; at < said.length; at += 1 + said.readInt32BE(at + 1))
      types += String.fromCharCode(said[at] as number);
    return { said: said.toString("latin1"), types, from: asked === 0 ? "memory" : "server" };
  };
  return { stage, say };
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
    client.say(`P "s" ${sql}`, "S");
    client.say(...request); // asks for the settings
  }
  const answers = () => [one, other, one, one, other].map(({ say }) => say(...request));
  const [first] = answers();
  expect(answers()).toEqual(Array(5).fill({ ...first, types, from: "memory" }));
  one.say("Q INSERT INTO t VALUES (1)");
  const later = one.say(...request);
  expect(later.from).toBe("server");
  expect(later.said).not.toBe(first?.said as string);
  expect(answers()).toEqual(Array(5).fill({ ...later, from: "memory" }));
});

test("a name stands for each client's own statement", () => {
  const cache = newCache();
  const [one, other] = [clientOf(cache), clientOf(cache)];
  const texts = ["SELECT generate_series(1, 2)", "SELECT generate_series(1, 5)"] as const;
  one.say(`P "s" ${texts[0]}`, "S");
  other.say(`P "s" ${texts[1]}`, "S");
  const types = () => [one, other].map(({ say }) => say(...run("s")).types);
  for (let i = 0; i < 6; i++) expect(types()).toEqual(["2TDDCZ", "2TDDDDDCZ"]);
  for (const { say } of [one, other, other]) expect(say(...run("s")).from).toBe("memory");
  one.say('C S "s"', `P "s" ${texts[1]}`, "S");
  for (let i = 0; i < 4; i++) expect(types()).toEqual(["2TDDDDDCZ", "2TDDDDDCZ"]);
});

test("a Query drops the unnamed statement, even on a cache hit", () => {
  const { say } = clientOf(newCache());
  for (let i = 0; i < 3; i++) for (const request of [simple, parsed, parsed]) say(...request);
  expect(say(...simple).from).toBe("memory");
  expect(say(...run("")).types).toBe("EZ");
});

test("in a transaction the response has its status", () => {
  const { say } = clientOf(newCache());
  for (let i = 0; i < 3; i++) say(...simple);
  say("Q BEGIN");
  for (let i = 0; i < 3; i++) expect(say(...simple).said.at(-1)).toBe("T");
  say("Q COMMIT");
  for (let i = 0; i < 3; i++) expect(say(...simple).said.at(-1)).toBe("I");
});

test("the rest of the chunk is also processed", () => {
  const { say } = clientOf(newCache());
  for (let i = 0; i < 3; i++) say(...simple);
  expect(say(...simple, "Q BEGIN", ...simple).types).toBe("TDCZCZTDCZ");
  expect(say(...simple).said.at(-1)).toBe("T");
});

test("an entry stored after thousands of setting changes by other clients is still removed", () => {
  const cache = newCache();
  const { say } = clientOf(cache);
  for (let i = 0; i < 3; i++) say(...simple);
  say("Q INSERT INTO t VALUES (1)");
  for (let i = 0; i < 2000; i++) cache.space(cache.versions.database("db"), `other ${i}`);
  for (let i = 0; i < 3; i++) say(...simple);
  expect(say(...simple).from).toBe("memory");
  cache.clear("command");
  expect(say(...simple).from).toBe("server");
});

test("an Execute with a row limit is neither cached nor answered from the cache", () => {
  const { say } = clientOf(newCache());
  say('P "s" SELECT generate_series(1, 3)', "S");
  const limited = ['B "" "s"', "D P", 'E "" 1', "S"];
  for (let i = 0; i < 4; i++) {
    expect(say(...limited)).toMatchObject({ types: "2TDsZ", from: "server" });
    expect(say(...run("s")).types).toBe("2TDDDCZ");
  }
  expect(say(...run("s")).from).toBe("memory");
});
