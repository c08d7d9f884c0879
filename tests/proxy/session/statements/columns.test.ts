import { expect, test } from "bun:test";
import { encodeBackend } from "../../../../core/wire/backend.ts";
import { hasColumns } from "../../../../proxy/session/statements/columns.ts";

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
