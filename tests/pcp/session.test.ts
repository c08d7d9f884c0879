import { describe, expect, test } from "bun:test";
import { PcpError } from "../../core/pcp/frame.ts";
import { encodeRequest, type PcpRequest } from "../../core/pcp/request.ts";
import { encodeText } from "../../core/wire/text.ts";
import { login } from "../core/pcp/vectors.ts";
import { Fixture, settled } from "./fixture.ts";

const count: PcpRequest = { kind: "node_count" };
const mismatch =
  'FATAL | authentication failed for user "pcpadm" | username and/or password does not match';

describe("login", () => {
  test("with the correct password succeeds and allows requests", async () => {
    const peer = new Fixture().connect();
    await peer.sendRequest({ kind: "salt" }, { kind: "authenticate", ...login }, count);
    const [salt, ok, counted] = peer.received();
    expect(salt?.body).toEqual(login.salt);
    expect(ok?.body).toEqual(encodeText("AuthenticationOK\0"));
    expect(counted?.body).toEqual(encodeText("CommandComplete\x002\0"));
    expect(peer.ended).toBe(false);
  });

  const bad: [string, readonly PcpRequest[], string][] = [
    [
      "a wrong password",
      [{ kind: "salt" }, { kind: "authenticate", user: login.user, response: "0".repeat(32) }],
      `E ${mismatch}`,
    ],
    [
      "an unknown user",
      [{ kind: "salt" }, { kind: "authenticate", user: "ghost", response: login.response }],
      `E ${mismatch.replace("pcpadm", "ghost")}`,
    ],
    [
      "a name that is too long",
      [{ kind: "salt" }, { kind: "authenticate", user: "u".repeat(129), response: "" }],
      `E ${mismatch.replace("pcpadm", "u".repeat(129))}`,
    ],
    [
      "a response before any salt",
      [{ kind: "authenticate", ...login }],
      "E FATAL | authentication failed",
    ],
    [
      "any other request",
      [count],
      "E FATAL | authentication failed for new PCP connection | connection not authorized",
    ],
  ];
  test.each(bad)("%s ends the connection", async (_, requests, output) => {
    const fixture = new Fixture();
    const peer = fixture.connect();
    await peer.sendRequest(...requests);
    expect(peer.responses().at(-1)).toBe(output);
    expect(peer.ended).toBe(true);
    await peer.sendRequest(count);
    expect(peer.responses()).toEqual([]);
    expect(fixture.logged.some((line) => line.startsWith("FATAL "))).toBe(true);
  });

  test("only salt and login requests are allowed before authentication", async () => {
    const bytes = Array.from({ length: 256 }, (_, letter) => letter);
    const others = bytes.filter((letter) => ![0x4d, 0x52, 0x58].includes(letter)); // M, R, X
    for (const letter of others) {
      const fixture = new Fixture();
      const peer = fixture.connect();
      await peer.sendBytes(Uint8Array.of(letter, 0, 0, 0, 6, 0x31, 0));
      expect(peer.responses()).toEqual([
        "E FATAL | authentication failed for new PCP connection | connection not authorized",
      ]);
      expect([peer.ended, fixture.calls]).toEqual([true, []]);
    }
  });

  test("a salt is good for one attempt", async () => {
    const peer = await new Fixture().logIn();
    await peer.sendRequest({ kind: "authenticate", ...login });
    expect(peer.responses()).toEqual(["E FATAL | authentication failed"]);
  });

  test("with a wrong password is answered after a pause, with the right one immediately", async () => {
    const fixture = new Fixture();
    await fixture.logIn();
    expect(fixture.pauses).toBe(0);
    await fixture.connect().logIn(login.user, "0".repeat(32));
    expect(fixture.pauses).toBe(1);
  });

  test("again, after a new salt, is possible", async () => {
    const peer = await new Fixture().logIn();
    await peer.sendRequest({ kind: "salt" }, { kind: "authenticate", ...login }, count);
    expect(peer.responses()).toEqual(["m", "r", "l"]);
  });

  test("a failed second login revokes the first", async () => {
    const peer = await new Fixture().logIn();
    await peer.sendRequest(
      { kind: "salt" },
      { kind: "authenticate", user: "x", response: "" },
      count,
    );
    expect(peer.responses().length).toBe(2);
    expect(peer.ended).toBe(true);
  });

  test("fails without a readable pcp.conf", async () => {
    const passwords = async () => {
      const detail = "could not open /etc/pcp.conf. reason: No such file or directory";
      throw new PcpError("failed to authenticate PCP user", { severity: "FATAL", detail });
    };
    const peer = new Fixture({ deps: { passwords } }).connect();
    await peer.logIn();
    expect(peer.responses()).toEqual([
      "E FATAL | failed to authenticate PCP user | could not open /etc/pcp.conf. reason: No such file or directory",
    ]);
    expect(peer.ended).toBe(true);
  });

  test("times out", async () => {
    const fixture = new Fixture();
    const peer = fixture.connect();
    const [timer] = fixture.timers;
    expect(timer?.delayMs).toBe(60_000);
    timer?.callback();
    expect(peer.responses()).toEqual([
      "E FATAL | authentication failed for new PCP connection | login timed out",
    ]);
    expect(peer.ended).toBe(true);
  });

  test("cancels the timeout", async () => {
    const fixture = new Fixture();
    await fixture.logIn();
    expect(fixture.timers.size).toBe(0);
  });
});

describe("requests", () => {
  test("are served in order for any chunking", async () => {
    const fixture = new Fixture();
    const peer = await fixture.logIn();
    const bytes = Buffer.concat(
      [count, { kind: "process_list" } as const, count].map(encodeRequest),
    );
    for (const byte of bytes) peer.handler.onData(Uint8Array.of(byte));
    await settled();
    expect(peer.responses()).toEqual(["l", "n", "l"]);
  });

  test("wait while one is running, and nothing more is read", async () => {
    const detached = Promise.withResolvers<void>();
    const fixture = new Fixture({
      services: { detachNode: () => detached.promise.then(() => []) },
    });
    const peer = await fixture.logIn();
    await peer.sendRequest({ kind: "detach_node", argument: "0", gracefully: true }, count);
    expect(peer.responses()).toEqual([]);
    expect(peer.paused).toBe(true);
    detached.resolve();
    await settled();
    expect(peer.responses()).toEqual(["d", "l"]);
    expect(peer.paused).toBe(false);
  });

  test("of the console are cancelled when the peer disconnects", async () => {
    const signals: AbortSignal[] = [];
    const onDatabase = (_action: string, _database: unknown, signal: AbortSignal) =>
      new Promise<void>(() => signals.push(signal));
    const fixture = new Fixture({ services: { onDatabase } });
    const [leaving, sending] = [await fixture.logIn(), await fixture.logIn()];
    for (const peer of [leaving, sending])
      await peer.sendRequest({ kind: "console", argument: "PAUSE" });
    await sending.sendRequest(count);
    expect([leaving.paused, sending.paused]).toEqual([false, true]);
    leaving.destroy();
    expect(signals.map(({ aborted }) => aborted)).toEqual([true, false]);
  });

  test("are not answered faster than the peer reads", async () => {
    const fixture = new Fixture();
    const peer = await fixture.logIn();
    peer.reads = false;
    peer.sends = 0;
    await peer.sendRequest(...Array.from({ length: 10 }, () => count));
    expect(peer.sends).toBe(1);
    for (let i = 0; i < 20; i++) {
      peer.handler.onDrain();
      await settled();
    }
    expect(peer.sends).toBe(10);
  });

  test("of a peer that disconnected meanwhile are discarded", async () => {
    const detached = Promise.withResolvers<void>();
    const fixture = new Fixture({
      services: { detachNode: () => detached.promise.then(() => []) },
    });
    const peer = await fixture.logIn();
    await peer.sendRequest({ kind: "detach_node", argument: "0", gracefully: true }, count);
    peer.handler.onClose();
    detached.resolve();
    await settled();
    expect(fixture.timers.size).toBe(0);
    expect(fixture.logged.filter((line) => line.startsWith("ERROR"))).toEqual([]);
  });

  test("that are malformed close the connection", async () => {
    const peer = await new Fixture().logIn();
    await peer.sendBytes(Uint8Array.fromHex("4b00000004"));
    expect(peer.responses()).toEqual([
      'E FATAL | PCP processing request | unknown PCP packet type "K"',
    ]);
    expect(peer.ended).toBe(true);
  });

  test.each(["4c00000000", "4c00000003", "4c00989680", "4cffffffff"])(
    "with the length of %s end the connection, logged in or not",
    async (hex) => {
      const fixture = new Fixture();
      for (const peer of [fixture.connect(), await fixture.logIn()]) {
        await peer.sendBytes(Uint8Array.fromHex(hex));
        const length = Buffer.from(hex, "hex").readInt32BE(1);
        const output = `E FATAL | invalid PCP packet | incorrect packet length (${length})`;
        expect(peer.responses()).toEqual([output]);
        expect(peer.ended).toBe(true);
      }
    },
  );

  test("an internal error is reported without details and closes only this connection", async () => {
    const fixture = new Fixture({
      services: {
        detachNode: async () => {
          throw new TypeError("undefined is not a function");
        },
      },
    });
    const other = await fixture.logIn();
    const peer = await fixture.logIn();
    await peer.sendRequest({ kind: "detach_node", argument: "0", gracefully: false });
    expect(peer.responses()).toEqual(["E FATAL | internal error of the PCP server"]);
    expect(fixture.logged.at(-1)).toContain("undefined is not a function");
    await other.sendRequest(count);
    expect(other.responses()).toEqual(["l"]);
  });

  test("a terminate request gets no response", async () => {
    const peer = await new Fixture().logIn();
    await peer.sendRequest({ kind: "disconnect" });
    expect(peer.responses()).toEqual([]);
    expect(peer.ended).toBe(true);
  });
});

describe("client_min_messages", () => {
  const set = (value: string, name = "client_min_messages"): PcpRequest => {
    return { kind: "set", name, value };
  };
  test("sends later log messages to the client", async () => {
    const peer = await new Fixture().logIn();
    await peer.sendRequest(set("LOG"), count, set("debug1"), count);
    expect(peer.responses()).toEqual([
      "a",
      "l",
      'N LOG | set configuration parameter, "client_min_messages TO debug1"',
      'N DEBUG | PCP setting parameter "client_min_messages" to "debug1"',
      "a",
      "N DEBUG | received PCP packet | PCP packet type of service 'L'",
      "l",
    ]);
  });
  test.each([
    [set("zzz"), 'invalid value "zzz" for parameter "client_min_messages"'],
    [set("fatal"), 'invalid value "fatal" for parameter "client_min_messages"'],
    [set("log", "foo"), 'invalid parameter "foo"'],
  ])("refuses %j", async (request, detail) => {
    const peer = await new Fixture().logIn();
    await peer.sendRequest(request, count);
    const refused = `E ERROR | PCP: set configuration parameter failed | ${detail}`;
    expect(peer.responses()).toEqual([refused, "l"]);
  });
});

describe("many connections", () => {
  test("an unauthenticated peer is evicted for a new one", async () => {
    const fixture = new Fixture();
    const operator = await fixture.logIn();
    const idlers = Array.from({ length: 300 }, () => fixture.connect());
    const late = await fixture.logIn();
    await late.sendRequest(count);
    await operator.sendRequest(count);
    expect([...late.responses(), ...operator.responses()]).toEqual(["l", "l"]);
    expect(idlers.filter((peer) => peer.ended).length).toBe(174);
  });

  test("a disconnect frees a slot", async () => {
    const fixture = new Fixture();
    for (let i = 0; i < 200; i++) (await fixture.logIn()).handler.onClose();
    const late = await fixture.logIn();
    await late.sendRequest(count);
    expect(late.responses()).toEqual(["l"]);
  });

  test("an authenticated peer is not evicted", async () => {
    const fixture = new Fixture();
    const peers = [];
    for (let i = 0; i < 128; i++) peers.push(await fixture.logIn());
    const late = fixture.connect();
    expect(late.responses()).toEqual([
      "E FATAL | authentication failed for new PCP connection | too many PCP connections",
    ]);
    expect(peers.some((peer) => peer.ended)).toBe(false);
  });

  test("a peer that ignores a close is disconnected forcibly", async () => {
    const fixture = new Fixture();
    const peer = await fixture.logIn();
    await peer.sendRequest({ kind: "disconnect" });
    for (const timer of fixture.timers) timer.callback();
    expect(peer.destroyed).toBe(true);
  });

  test("log_pcp_processes logs their start and end", async () => {
    const fixture = new Fixture();
    fixture.connect().handler.onClose();
    expect(fixture.logged).toEqual([
      "LOG forked new pcp worker, pid=1 socket=1",
      "LOG PCP process with pid: 1 exit with SUCCESS.",
    ]);
  });
});
