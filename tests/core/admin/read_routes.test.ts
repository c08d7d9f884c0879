import { expect, test } from "bun:test";
import { readRoutesOf } from "../../../core/admin/read_routes.ts";
import { view } from "./views.ts";

test("load-balanced reads count for the role of their node", () => {
  expect(readRoutesOf(view)).toMatchObject({
    primary: 70,
    standby: 71,
    reasons: [{ reason: "load_balanced", count: 70, text: expect.stringContaining("primary") }],
  });
});
