/**
 * Messages too long to buffer are routed by their prefix and streamed. Here short ones are streamed
 * too, and must get the same responses.
 */
import { describe, expect, test } from "bun:test";
import * as fc from "fast-check";
import { encodeFrontend } from "../../../core/wire/frontend.ts";
import { decodeText, encodeText } from "../../../core/wire/text.ts";
import { MessageBudget } from "../../../proxy/session/handler/message_budget.ts";
import { Fixture } from "../fixture.ts";
import { check, randomFraction, runParameters, timeoutMs } from "./model_runner.ts";
import { block, copyDone, sync } from "./model_scripts.ts";

/** pgpool cannot know the name that a query prepares unless it has analyzed the query. */
const known = block.filter((script) => !script.some((raw) => /PREPARE .*;/.test(decodeText(raw))));

test(
  "streamed messages get the same responses as buffered ones",
  async () => {
    await fc.assert(
      fc.property(
        fc.constantFrom(1, 2, 3),
        fc.constantFrom(16, 24, 32, 48),
        fc.array(known, { maxLength: 8 }).map((blocks) => [...blocks.flat(), copyDone, sync]),
        fc.array(fc.nat(500), { maxLength: 60, size: "max" }),
        fc.array(randomFraction, { minLength: 1, maxLength: 4 }),
        (nodes, wholeSizeMax, script, moves, draws) =>
          check({ nodes, wholeSizeMax }, script, moves, draws),
      ),
      runParameters(),
    );
  },
  timeoutMs,
);

test(
  "messages beyond the budget get the same responses, and the budget is released",
  async () => {
    await fc.assert(
      fc.property(
        fc.constantFrom(1, 2, 3),
        fc.constantFrom(0, 32, 1000),
        fc.array(block, { maxLength: 8 }).map((blocks) => [...blocks.flat(), copyDone, sync]),
        fc.array(fc.nat(500), { maxLength: 60, size: "max" }),
        fc.array(randomFraction, { minLength: 1, maxLength: 4 }),
        (nodes, bytes, script, moves, draws) => {
          const messageBudget = new MessageBudget(bytes, 12);
          check({ nodes, shares: true, messageBudget }, script, moves, draws);
          expect(messageBudget.freeBytes).toBe(bytes);
        },
      ),
      runParameters(),
    );
  },
  timeoutMs,
);

describe("only the current chunk of a multi-megabyte message is buffered", () => {
  const size = 5_000_000;
  const digits = "7".repeat(size);
  const bind = encodeFrontend({
    kind: "Bind",
    portal: "",
    statement: "",
    parameterFormats: [],
    parameters: [encodeText(digits)],
    resultFormats: [],
  });
  const execute = encodeFrontend({ kind: "Execute", portal: "", rowsMax: 0 });
  const parse = (sql: string) =>
    encodeFrontend({ kind: "Parse", statement: "", sql, parameterTypes: [] });
  const syncMessage = encodeFrontend({ kind: "Sync" });

  test.each([
    ["a literal in a Query", [encodeFrontend({ kind: "Query", sql: `SELECT ${digits}` })]],
    [
      "a literal in a Parse",
      [
        parse(`SELECT ${digits}`),
        encodeFrontend({
          kind: "Bind",
          portal: "",
          statement: "",
          parameterFormats: [],
          parameters: [],
          resultFormats: [],
        }),
        execute,
        syncMessage,
      ],
    ],
    ["a parameter in a Bind", [parse("SELECT $1"), bind, execute, syncMessage]],
  ])("%s", (_, messages) => {
    let received = 0;
    const fixture = new Fixture({ nodes: 2, onNode: (_node, bytes) => (received += bytes.length) });
    const output = Buffer.concat(messages);
    const pieceSize = 64 * 1024;
    let given = 0;
    for (let at = 0; at < output.length; at += pieceSize) {
      const piece = output.subarray(at, at + pieceSize);
      fixture.send(piece);
      given += piece.length;
      expect(given - received).toBeLessThanOrEqual(pieceSize);
    }
    fixture.settle();
    expect(Buffer.from(fixture.seen).includes(digits)).toBe(true);
    expect(Buffer.from(fixture.seen.slice(-6)).toString("latin1")).toBe("Z\0\0\0\x05I");
  });
});
