import { expect, test } from "bun:test";
import { executablePath } from "../../../cmd/cli/self.ts";

test("a program whose file was replaced while it runs still finds itself", () => {
  expect(executablePath("/usr/bin/pgpool")).toBe("/usr/bin/pgpool");
  expect(executablePath("/usr/bin/pgpool (deleted)")).toBe("/proc/self/exe");
});
