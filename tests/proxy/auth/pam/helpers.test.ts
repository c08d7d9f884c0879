/** PAM helper processes, mocked by a shell script. */
import { expect, test } from "bun:test";
import type { PamRequest } from "../../../../core/auth/pam.ts";
import { PamHelpers } from "../../../../proxy/auth/pam/helpers.ts";

const lookupOf = (user: string): PamRequest => ({
  ...{ service: "pgpool", user, password: "", host: undefined },
});

/** Answers with its process number, by which one is told from another. */
const helpers = (then: string) =>
  new PamHelpers({
    file: "/bin/sh",
    args: ["-c", `while read -r question; do ${then}; done`],
  });

const tellPid = `echo "{\\"ok\\":false,\\"reason\\":\\"$$\\",\\"delayMs\\":0}" >&3`;

const reasonOf = (asking: Promise<void>): Promise<string> =>
  asking.then(
    () => "let in",
    (error: Error) => error.message,
  );

test("a process is reused for sequential clients, and concurrent ones get one each", async () => {
  const pam = helpers(tellPid);
  const first = await reasonOf(pam.authenticate(lookupOf("alice"), 10_000));
  expect(await reasonOf(pam.authenticate(lookupOf("bob"), 10_000))).toBe(first);
  const many = Array.from({ length: 40 }, () =>
    reasonOf(pam.authenticate(lookupOf("alice"), 10_000)),
  );
  expect(new Set(await Promise.all(many)).size).toBe(16);
  pam.close();
});

test("success, timeout and process exit", async () => {
  const pam = helpers(
    `case "$question" in *alice*) echo '{"ok":true}' >&3;; *bob*) exit 7;; *) read -r never;; esac`,
  );
  expect(await reasonOf(pam.authenticate(lookupOf("alice"), 10_000))).toBe("let in");
  expect(await reasonOf(pam.authenticate(lookupOf("bob"), 10_000))).toBe(
    "the PAM helper process exited with 7",
  );
  expect(await reasonOf(pam.authenticate(lookupOf("carol"), 50))).toBe(
    "PAM authentication timed out",
  );
  expect(await reasonOf(pam.authenticate(lookupOf("alice"), 10_000))).toBe("let in");
  pam.close();
  const none = new PamHelpers({ file: "/nowhere/pgpool", args: [] });
  expect(await reasonOf(none.authenticate(lookupOf("alice"), 10_000))).toMatch(
    /could not start: .+/,
  );
});
