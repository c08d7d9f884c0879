import { expect, test } from "bun:test";
import { formatAdviceJson } from "../../../cmd/commands/doctor_format.ts";

test("doctor --json has the documented keys and values", () => {
  const json = formatAdviceJson([
    { impact: "outage", message: "no primary", fix: "Promote a standby." },
    { impact: "monitoring", message: "lag is unknown", fix: "" },
  ]);
  expect(json).toBe(
    '[{"impact":"outage","message":"no primary","fix":"Promote a standby."},' +
      '{"impact":"monitoring","message":"lag is unknown","fix":""}]\n',
  );
});
