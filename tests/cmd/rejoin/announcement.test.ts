import { expect, test } from "bun:test";
import { Announcement } from "../../../cmd/rejoin/announcement.ts";
import type { Programs } from "../../../cmd/rejoin/programs.ts";
import { eventually } from "../../cluster/harness/machine.ts";

test("a second query covers the gap while psql restarts, and disposal waits for both", async () => {
  const running: (() => void)[] = [];
  const query = () => new Promise<void>((resolve) => running.push(resolve));
  const server = { systemIdentifier: "7", timeline: 1, name: "old:5432" };
  const announcement = new Announcement({ query } as unknown as Programs, server);
  announcement.startOn("standby:5432", new Map());
  announcement.startOn("standby:5432", new Map());
  expect(running).toHaveLength(1);
  await eventually(() => running.length === 2);
  running.shift()?.();
  await eventually(() => running.length === 2);

  const disposal = announcement[Symbol.asyncDispose]().then(() => running.length);
  running.shift()?.();
  setImmediate(() => running.shift()?.());
  expect(await disposal).toBe(0);
});
