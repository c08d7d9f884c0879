import { expect, test } from "bun:test";
import { isAtomicProcedure } from "../../../../proxy/session/native/atomic_procedures.ts";

const hex = (body: string) => Buffer.from(`BEGIN ${body}; END`).toString("hex");

test("a procedure is atomic only if no overload can commit", () => {
  const [plain, commits] = [hex("RAISE 'cannot commit'"), hex("IF a THEN COMMIT; END IF")];
  expect([plain, `${plain} ${commits}`, null].map(isAtomicProcedure)).toEqual([true, false, false]);
});
