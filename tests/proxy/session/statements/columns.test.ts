import { expect, test } from "bun:test";
import { encodeBackend } from "../../../../core/wire/backend.ts";
import {
  areSameColumns,
  columnsOf,
  hasColumns,
} from "../../../../proxy/session/statements/columns.ts";

const parameters = encodeBackend({ kind: "ParameterDescription", parameterTypes: [] });
const numeric = (typeModifier: number) => ({
  name: "n",
  tableId: 0,
  columnNumber: 0,
  typeId: 1700,
  typeSize: -1,
  typeModifier,
  format: 0,
});

/** Of numeric(110, 4) one byte of the type modifier is the letter by which NoData is known. */
test("a description has columns unless it ends with NoData", () => {
  for (const precision of [109, 110]) {
    const fields = [numeric((precision << 16) + 4 + 4)];
    const rows = encodeBackend({ kind: "RowDescription", fields });
    expect(hasColumns(Buffer.concat([parameters, rows]))).toBe(true);
  }
  expect(hasColumns(Buffer.concat([parameters, encodeBackend({ kind: "NoData" })]))).toBe(false);
});

test.each([
  ["the source table", { tableId: 7 }, true, true],
  ["the name", { name: "20000 5 m" }, false, false],
  ["the type modifier", { typeModifier: 5 }, false, true],
  ["the OID of a user-defined type", { typeId: 20_001 }, false, true],
  ["a built-in type", { typeId: 23 }, false, false],
])("columns that differ in %s", (_, change, onPhysicalReplicas, onOthers) => {
  const field = { ...numeric(-1), name: "20001 5 m", typeId: 20_000 };
  const [described, found] = [field, { ...field, ...change }].map((last) =>
    columnsOf(encodeBackend({ kind: "RowDescription", fields: [numeric(-1), last] })),
  );
  expect(areSameColumns(described, found, true)).toBe(onPhysicalReplicas);
  expect(areSameColumns(described, found, false)).toBe(onOthers);
});
