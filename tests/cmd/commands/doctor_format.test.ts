import { expect, test } from "bun:test";
import { formatAdviceJson } from "../../../cmd/commands/doctor_format.ts";

test("doctor --json keeps its released keys and values", () => {
  const json = formatAdviceJson([
    { impact: "outage", message: "no primary", fix: "Promote a standby." },
    { impact: "monitoring", message: "lag is unknown", fix: "" },
  ]);
  expect(json).toBe(
    '[{"harm":"outage","message":"no primary","cure":"Promote a standby."},' +
      '{"harm":"blindness","message":"lag is unknown","cure":""}]\n',
  );
});
