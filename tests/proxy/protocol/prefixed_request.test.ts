import { describe, expect, test } from "bun:test";
import { PrefixedRequest } from "../../../proxy/protocol/prefixed_request.ts";
import { query } from "../../golden/model/model_scripts.ts";
import { backend, chunkSizes, frontend, respond, Writes } from "./message_letters.ts";

/** The responses to the prefix, Close, Parse, Bind and Execute. */
const SUCCESS = "312DC";

/** Repairs a failed block with a Query, and then resends. A cancel request is reported. */
class Request extends PrefixedRequest {
  readonly writes = new Writes();
  readonly errorPositions: number[] = [];

  constructor(replaced = "", prefix = "CPBE") {
    super({ messages: [frontend(prefix)], responses: 4, replacedSize: frontend(replaced).length });
  }

  /** The buffer is overwritten after the call, as the session's is. */
  write(letters: string, trailer?: string): boolean {
    const bytes = frontend(letters);
    const isWritable = this.send(bytes, trailer === undefined ? undefined : frontend(trailer));
    bytes.fill(0);
    return isWritable;
  }

  protected transmit(bytes: Uint8Array): boolean {
    return this.writes.send(bytes);
  }

  protected onSuccess() {
    return "hide" as const;
  }

  protected onError(error: Uint8Array): Uint8Array | undefined {
    this.errorPositions.push(this.position);
    return Buffer.from(error).includes("57014") ? backend("X")[0] : undefined;
  }

  protected onSkipped(status: number): void {
    if (String.fromCharCode(status) === "E") this.transmit(frontend("Q"));
    else this.resend();
  }
}

/** Each way to insert one asynchronous message. */
const withAsynchronous = (letters: string) =>
  [..."NAS"].flatMap((message) =>
    [...letters].map((_, at) => ({
      message,
      letters: letters.slice(0, at) + message + letters.slice(at),
    })),
  );

describe("sending", () => {
  test.each([
    [["PBES"], "CPBEPBES", ""],
    [["H", "P", "BEH", "S"], "CPBEP BEH S", ""],
    [["Q", "Q"], "CPBEQ Q", ""],
    [["PBESQ", "PS"], "CPBEPBES", "Q PS"],
    [["PS", "H", "Q"], "CPBEPS", "H Q"],
  ])("of %j, only messages through the first Sync precede the outcome", (writes, before, after) => {
    const request = new Request();
    for (const letters of writes) expect(request.write(letters)).toBe(true);
    expect(respond(request, SUCCESS.slice(0, -1))).toBe("");
    expect([request.writes.take(), request.isUnconfirmed]).toEqual([before, true]);
    respond(request, SUCCESS.slice(-1));
    expect([request.writes.take(), request.isUnconfirmed]).toEqual([after, false]);
    request.write("Q");
    expect(request.writes.take()).toBe("Q");
  });

  test("an incomplete message waits, and a Flush asks for the outcome", () => {
    const [request, bytes] = [new Request(), frontend("PBS")];
    request.send(bytes.subarray(0, -8));
    request.send(bytes.subarray(-8));
    expect(request.writes.take()).toBe("CPBEPH");
    expect(Buffer.concat(request.skipped)).toEqual(Buffer.from(bytes));
  });

  test("messages beyond the window wait, although no Sync precedes them", () => {
    const request = new Request();
    for (let count = 0; count < 3; count++) request.send(query("x".repeat(30_000)));
    request.write("S");
    expect(request.writes.take()).toBe("CPBEQ Q H");
    respond(request, SUCCESS);
    expect(request.writes.take()).toBe("Q S");
  });

  test.each([true, false])("a full queue pauses the client (writable: %p)", (isWritable) => {
    const request = new Request();
    expect(request.send(query("x".repeat(100_000)))).toBe(false);
    expect([request.writes.take(), request.takeDrain()]).toEqual(["CPBEH", false]);
    request.writes.isWritable = isWritable;
    respond(request, SUCCESS);
    expect(request.writes.take()).toBe("Q");
    expect([request.takeDrain(), request.takeDrain()]).toEqual([isWritable, false]);
  });

  test("the server's backpressure reaches the client", () => {
    const request = new Request();
    request.writes.isWritable = false;
    expect(request.write("PSQ")).toBe(false);
  });

  test.each([
    ["PB", "CPBE", "PBES", "CPBEES"],
    ["Q", "CPBES", "QQ", "CPBES"],
  ])("a replaced %s is sent only after a failure", (replaced, prefix, letters, first) => {
    const request = new Request(replaced, prefix);
    request.write(letters);
    respond(request, "E");
    expect(request.writes.take()).toBe(first);
    respond(request, "i");
    expect(request.writes.take().replace(" ", "")).toBe(letters);
  });
});

describe("responses", () => {
  test("the session receives its own and the asynchronous ones, in any chunks", () => {
    for (const size of chunkSizes) {
      for (const { message, letters } of withAsynchronous(SUCCESS)) {
        const request = new Request();
        request.write("PBES");
        expect(respond(request, `${letters} 12DCi`, size)).toBe(`${message}12DCi`);
        expect([request.writes.take(), request.isFinished]).toEqual(["CPBEPBES", true]);
      }
    }
  });

  test("messages are forwarded until the prefix is sent", () => {
    expect(respond(new Request(), "NAE")).toBe("NAE");
  });

  test("an error of the request is the client's", () => {
    const request = new Request();
    request.write("PBES");
    expect([respond(request, `${SUCCESS} Ei`), request.errorPositions]).toEqual(["Ei", []]);
  });
});

describe.each([
  ["", 0],
  ["3", 1],
  ["31", 2],
  ["312", 3],
  ["312D", 3],
])("an error after %j", (before, position) => {
  test("is hidden, and the request is sent again, in any chunks", () => {
    for (const size of chunkSizes) {
      for (const { message, letters } of withAsynchronous(`${before}Ei`)) {
        const request = new Request();
        request.write("PBESQ");
        expect(respond(request, `${letters} 12Ci`, size)).toBe(`${message}12Ci`);
        expect(request.writes.take()).toBe("CPBEPBES PBES Q");
        expect(request.errorPositions).toEqual([position]);
      }
    }
  });

  test("is followed by a Sync if the client has sent none", () => {
    const request = new Request();
    request.write("Q");
    respond(request, `${before}E`);
    request.write("PS");
    expect(request.writes.take()).toBe("CPBEQ S");
    respond(request, "i");
    expect(request.writes.take()).toBe("Q PS");
  });

  test("may be reported, and then nothing is sent again", () => {
    const request = new Request();
    request.write("PBESQ");
    expect(respond(request, `${before}Xi Ci`)).toBe("XiCi");
    expect(request.writes.take()).toBe("CPBEPBES Q");
  });

  test("is forwarded if it ends the connection", () => {
    const request = new Request();
    request.write("PBESQ");
    expect(respond(request, `${before}F`, 3)).toBe("F");
    expect([request.writes.take(), request.errorPositions]).toEqual(["CPBEPBES", []]);
  });
});

test("the response to a repair is hidden, even an error", () => {
  const request = new Request();
  request.write("PBES");
  expect(respond(request, "Ee Xe Cb 12Cb")).toBe("12Cb");
  expect([request.writes.take(), request.errorPositions]).toEqual(["CPBEPBES Q Q PBES", [0]]);
});

describe("a trailer", () => {
  test.each([
    ["after a Sync gets its own response", "PS", "CPBEPSBES", "Ei 2C", "PSBES"],
    ["after a Query is skipped with it", "Q", "CPBEQBES", "E", "QBES"],
    ["after a queued message waits too", "PSQ", "CPBEPS", "E", "PS Q BES"],
  ])("%s", (_, letters, first, beforeLastReady, again) => {
    const request = new Request();
    request.write(letters, "BES");
    expect([respond(request, beforeLastReady), request.writes.take()]).toEqual(["", first]);
    expect(Buffer.concat(request.skipped)).toEqual(Buffer.from(frontend(letters)));
    expect([respond(request, "i"), request.writes.take()]).toEqual(["", again]);
  });

  test("follows at once when the outcome is known", () => {
    const request = new Request();
    request.write("P");
    respond(request, SUCCESS);
    request.write("S", "BES");
    expect(request.writes.take()).toBe("CPBEP SBES");
  });
});
