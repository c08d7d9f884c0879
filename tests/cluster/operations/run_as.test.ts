/** Needs root, so it cannot be among the unit tests, which run as any user. */
import { expect } from "bun:test";
import { readFileSync } from "node:fs";
import { findUser, runAs } from "../../../cmd/setup/owner.ts";
import { testNeeding } from "../harness/harness.ts";

const rootTest = await testNeeding("root");

rootTest("commands that root runs as another user get that user's home", async () => {
  const nobody = findUser(readFileSync("/etc/passwd", "utf8"), "nobody");
  if (nobody === undefined) throw new Error("there is no user nobody");
  const command = ["sh", "-c", "echo $HOME; echo ~nobody"] as const;
  const { output } = await runAs({ ...nobody, switchesUser: true }, command, { cwd: "/" });
  const [home, expected] = output.split("\n");
  expect(home).toBe(expected);
});
