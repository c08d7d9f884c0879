/** Tests the client against a mock of memcached's text protocol, with optional chunking. */
import { afterEach, expect, test } from "bun:test";
import { createServer, type Server, type Socket } from "node:net";
import { Memcached } from "../../../proxy/query_cache/memcached.ts";

type Responder = (command: string, value: string) => string;

let server: Server | undefined;
let client: Memcached | undefined;
afterEach(() => {
  client?.close();
  server?.close();
});

/** `pieceSize`: how many bytes of an answer go out at a time. */
async function serve(
  response: Responder,
  host = "127.0.0.1",
  pieceSize = 1 << 20,
): Promise<Memcached> {
  const listening = createServer((socket) => converse(socket, response, pieceSize));
  server = listening;
  await new Promise<void>((resolve) => listening.listen(0, host, resolve));
  const address = listening.address();
  if (address === null || typeof address === "string") throw new Error("no port");
  client = new Memcached(host, address.port);
  return client;
}

function converse(socket: Socket, response: Responder, pieceSize: number): void {
  let observed = "";
  let isAnswering = false;
  socket.on("error", () => {});
  socket.on("data", async (chunk: Buffer) => {
    observed += chunk.toString("latin1");
    if (isAnswering) return;
    isAnswering = true;
    await respondToAll();
    isAnswering = false;
  });

  async function respondToAll(): Promise<void> {
    for (;;) {
      const end = observed.indexOf("\r\n");
      if (end < 0) return;
      const command = observed.slice(0, end);
      const size = /^(?:set|add) \S+ \d+ \d+ (\d+)$/.exec(command)?.[1];
      const behind = end + 2 + (size === undefined ? 0 : Number(size) + 2);
      if (observed.length < behind) return;
      const value = size === undefined ? "" : observed.slice(end + 2, behind - 2);
      observed = observed.slice(behind);
      const bytes = Buffer.from(response(command, value), "latin1");
      for (let at = 0; at < bytes.length; at += pieceSize) {
        socket.write(bytes.subarray(at, at + pieceSize));
        if (pieceSize < 10) await new Promise(setImmediate);
      }
    }
  }
}

/** As much of memcached as the client uses. */
function store(): Responder {
  const kept = new Map<string, string>();
  return (command, value) => {
    const [verb = "", key = "", by = ""] = command.split(" ");
    const known = kept.get(key);
    switch (verb) {
      case "get":
        return `${known === undefined ? "" : `VALUE ${key} 0 ${known.length}\r\n${known}\r\n`}END\r\n`;
      case "add":
        if (known !== undefined) return "NOT_STORED\r\n";
        kept.set(key, value);
        return "STORED\r\n";
      case "set":
        if (value.length > 5000) return "SERVER_ERROR object too large for cache\r\n";
        kept.set(key, value);
        return "STORED\r\n";
      case "delete":
        return kept.delete(key) ? "DELETED\r\n" : "NOT_FOUND\r\n";
      case "incr":
      case "decr": {
        if (known === undefined) return "NOT_FOUND\r\n";
        const sum = Math.max(0, Number(known) + (verb === "incr" ? Number(by) : -Number(by)));
        kept.set(key, String(sum));
        return `${sum}\r\n`;
      }
      default:
        return "ERROR\r\n";
    }
  };
}

const textOf = (value: Uint8Array | undefined) => value && Buffer.from(value).toString("latin1");

test.each([
  ["127.0.0.1", 1 << 20],
  ["::1", 1 << 20],
  ["127.0.0.1", 3],
])("values, counters and their absence, at %s in chunks of %i bytes", async (host, pieceSize) => {
  const memory = await serve(store(), host, pieceSize);
  const value = "a\r\nEND\r\n\0\xff";
  const [before, stored, after] = await Promise.all([
    memory.get("k"),
    memory.set("k", Buffer.from(value, "latin1"), 0),
    memory.get("k"),
  ]);
  expect([before, stored, textOf(after)]).toEqual([undefined, true, value]);
  expect(await memory.set("k", Buffer.alloc(5001), 0)).toBe(false);
  expect(textOf(await memory.get("k"))).toBe(value);
  await memory.delete("k");
  await memory.delete("k");
  expect(await memory.get("k")).toBeUndefined();
  await memory.count("n", -1, 9);
  expect(await memory.get("n")).toBeUndefined();
  await Promise.all([memory.count("n", 1, 9), memory.count("n", 1, 9)]);
  expect(textOf(await memory.get("n"))).toBe("2");
  await memory.count("n", -1, 9);
  expect(textOf(await memory.get("n"))).toBe("1");
});

test("an IPv6 address may have brackets", async () => {
  const memory = await serve(store(), "::1");
  const address = server?.address();
  if (typeof address !== "object" || address === null) throw new Error("no port");
  const bracketed = new Memcached("[::1]", address.port);
  expect(await bracketed.get("k")).toBeUndefined();
  bracketed.close();
  expect(await memory.get("k")).toBeUndefined();
});

test.each([
  ["an error", "ERROR\r\n"],
  ["what is no memcached", "HTTP/1.1 400 Bad Request\r\n\r\n"],
  ["a line without an end", "x".repeat(5000)],
])("%s fails all pending requests, and the next one reconnects", async (_, wrong) => {
  let isWrong = true;
  const right = store();
  const memory = await serve((command, value) => (isWrong ? wrong : right(command, value)));
  const responses = await Promise.allSettled([memory.get("a"), memory.get("b")]);
  expect(responses.map(({ status }) => status)).toEqual(["rejected", "rejected"]);
  isWrong = false;
  await memory.set("a", Buffer.from("1"), 0).catch(() => {});
  expect(await memory.set("a", Buffer.from("1"), 0)).toBe(true);
  expect(textOf(await memory.get("a"))).toBe("1");
});

test("an unreachable server is an error", async () => {
  const memory = await serve(store());
  await new Promise((resolve) => server?.close(resolve));
  await expect(memory.get("k")).rejects.toThrow();
});
