/** Statements that pgpool answers itself, as drivers bind them. */
import { expect, test } from "bun:test";
import { decodeBackend } from "../../../../core/wire/backend.ts";
import { FrameDecoder, frameOf } from "../../../../core/wire/frame.ts";
import { encodeFrontend } from "../../../../core/wire/frontend.ts";
import { InternalStatements } from "../../../../proxy/session/statements/internal_statements.ts";
import { StatementRegistry } from "../../../../proxy/session/statements/statement_registry.ts";
import { parser } from "../../../golden/fixture.ts";

const table = { columns: ["a", "b"], rows: [["1", "x"]] };

function responseTo(parameters: readonly string[], resultFormats: readonly (0 | 1)[]) {
  const own = new InternalStatements(
    new StatementRegistry(),
    () => table,
    () => ({ kind: "table", table }),
  );
  const sql = "SHOW pool_nodes";
  own.prepare("s", sql, parser.analysis(sql));
  const bind = encodeFrontend({
    kind: "Bind",
    portal: "p",
    statement: "s",
    parameterFormats: [],
    parameters: parameters.map((value) => Buffer.from(value)),
    resultFormats: [...resultFormats],
  });
  const bound = own.response(frameOf(bind));
  if (bound.kind !== "done") return bound.kind === "error" ? errorOf(bound.response) : bound.kind;
  const described = own.response(
    frameOf(encodeFrontend({ kind: "Describe", target: "P", name: "p" })),
  );
  if (described.kind !== "done") return described.kind;
  const frames = [...new FrameDecoder({ bodySizeMax: 10_000 }).push(described.bytes)];
  const message = frames.map(decodeBackend).find(({ kind }) => kind === "RowDescription");
  return message?.kind === "RowDescription" ? message.fields.map(({ format }) => format) : [];
}

function errorOf(response: Uint8Array): string {
  const message = decodeBackend(frameOf(response));
  if (message.kind !== "ErrorResponse") return message.kind;
  return message.fields.find(({ code }) => code === "M")?.value ?? "";
}

test.each([
  ["no format is text", [], [], [0, 0]],
  ["one is for all columns", [], [1], [1, 1]],
  ["each column has its own", [], [0, 1], [0, 1]],
  [
    "others than there are columns are refused",
    [],
    [0, 1, 0],
    "bind message has 3 result formats but query has 2 columns",
  ],
  [
    "parameters are refused",
    ["1"],
    [],
    'bind message supplies 1 parameters, but prepared statement "s" requires 0',
  ],
] as const)("%s", (_, parameters, formats, expected) => {
  expect(responseTo(parameters, formats)).toEqual(expected as string | number[]);
});
