import { expect, test } from "bun:test";
import { main } from "../../../cmd/main.ts";

async function completion(...args: readonly string[]) {
  let out = "";
  let err = "";
  const exitCode = await main({
    argv0: "pgpool",
    args: ["completion", ...args],
    out: (text) => {
      out += text;
    },
    err: (text) => {
      err += text;
    },
  });
  return { out, err, exitCode };
}

test("each shell and the manual page have every command with its options", async () => {
  for (const shell of ["bash", "zsh", "fish", "man"]) {
    const { out, exitCode } = await completion(shell);
    expect(exitCode).toBe(0);
    for (const word of ["doctor", "detach_node", "gracefully"]) expect(out).toContain(word);
  }
});

test("the classic names have their options, too", async () => {
  const { out: bash } = await completion("bash");
  expect(bash).toMatch(/^complete -o default -W ".*--gracefully.*" pcp_detach_node$/m);
  expect((await completion("zsh")).out).toMatch(/^ {2}pcp_detach_node\) .*--gracefully/m);
  const { out: fish } = await completion("fish");
  expect(fish).toMatch(/^complete -c pcp_detach_node -l gracefully -s 'g' -d /m);
});

test("an unknown shell is rejected", async () => {
  const { err, exitCode } = await completion("tcsh");
  expect([exitCode, err]).toEqual([2, "pgpool completion: expected one of bash, zsh, fish, man\n"]);
});
