/** Runs code in a subprocess that can exhaust its file descriptors. */

const prelude = `
import { closeSync, openSync } from "node:fs";
/** Returns a function that gives them back. */
function takeDescriptors() {
  const taken = [];
  for (;;) try { taken.push(openSync("/dev/null")); } catch { break; }
  return () => taken.forEach((descriptor) => closeSync(descriptor));
}
`;

/** The script may call `takeDescriptors()`. Returns its standard output. */
export async function runWithFewDescriptors(script: string, env = process.env): Promise<string> {
  const limited = [
    "sh",
    "-c",
    'ulimit -n 64; exec "$0" -e "$1"',
    process.execPath,
    prelude + script,
  ];
  const run = Bun.spawn(limited, { stdout: "pipe", stderr: "pipe", env });
  return (await new Response(run.stdout).text()).trim();
}
