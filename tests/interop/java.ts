/** Compiles the Java programs of the tests, which use pgjdbc. */
import { basename, delimiter } from "node:path";
import { mustRun, type Scope } from "../cluster/harness/harness.ts";

/** These suit a program that runs for seconds. */
const options = ["-XX:TieredStopAtLevel=1", "-XX:-UsePerfData", "-XX:+UseSerialGC"];

/**
 * Returns the command that runs the program, until the end of the scope. `java` can run a source file, but
 * compiles it each time. `libraries` are the names of further JAR files of Debian.
 */
export async function compileJava(
  scope: Scope,
  source: string,
  libraries: readonly string[] = [],
): Promise<readonly [string, ...string[]]> {
  const name = basename(source, ".java");
  const jars = ["postgresql", ...libraries]
    .map((jar) => `/usr/share/java/${jar}.jar`)
    .join(delimiter);
  const classes = scope.makeDir(`java-${name}`);
  const forCompiler = options.map((option) => `-J${option}`);
  await mustRun(["javac", ...forCompiler, "-proc:none", "-cp", jars, "-d", classes, source]);
  return ["java", ...options, "-cp", `${jars}${delimiter}${classes}`, name];
}
