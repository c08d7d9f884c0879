import { expect, test } from "bun:test";
import { ownFile } from "../../../cmd/cli/self.ts";

test("a program whose file was replaced while it runs still finds itself", () => {
  expect(ownFile("/usr/bin/pgpool")).toBe("/usr/bin/pgpool");
  expect(ownFile("/usr/bin/pgpool (deleted)")).toBe("/proc/self/exe");
});
