import { describe, expect, test } from "bun:test";
import * as fc from "fast-check";
import type { LogFields, LogSeverity, LogSource } from "../../../core/base/ports.ts";
import { formatTimeMs } from "../../../core/base/time.ts";
import { createLog, isLogged, isSentToClient, type LogSettings } from "../../../core/log/log.ts";
import { sessionId } from "../../../core/log/log_prefix.ts";

const AT = new Date(2026, 10, 22, 17, 25, 17, 180).getTime();
const child: LogSource = { processName: "CHILD", applicationName: "child", pid: 15175 };
const usual: LogSettings = {
  log_line_prefix: "%m: %a pid %p: ",
  log_min_messages: "warning",
  log_error_verbosity: "default",
  log_format: "text",
};

/** What is written, as one text. */
function written(
  settings: Partial<LogSettings>,
  source: LogSource,
  messages: readonly (readonly [LogSeverity, string, LogFields?])[],
): string {
  let out = "";
  const log = createLog(
    {
      settings: () => ({ ...usual, ...settings }),
      write: (lines) => {
        out += lines;
      },
      clock: () => AT,
    },
    source,
  );
  for (const [severity, message, fields] of messages) log.write(severity, message, fields);
  return out;
}
const line = (prefix: string, source: Partial<LogSource> = {}) =>
  written({ log_line_prefix: prefix }, { ...child, ...source }, [["LOG", ""]]).slice(0, -7);

describe("lines", () => {
  const refusal = {
    detail: "all backend nodes are down, pgpool requires at least one valid node",
    hint: "repair the backend nodes and restart pgpool",
    context: "line 1\nline 2",
  };

  test("of one message each have the prefix", () => {
    const message = "pgpool is not accepting any new connections";
    expect(written({}, child, [["FATAL", message, refusal]])).toBe(
      `2026-11-22 17:25:17.180: child pid 15175: FATAL:  pgpool is not accepting any new connections
2026-11-22 17:25:17.180: child pid 15175: DETAIL:  all backend nodes are down, pgpool requires at least one valid node
2026-11-22 17:25:17.180: child pid 15175: HINT:  repair the backend nodes and restart pgpool
2026-11-22 17:25:17.180: child pid 15175: CONTEXT:  line 1
\tline 2
`,
    );
  });

  test("after the first are omitted when terse", () => {
    const out = written({ log_error_verbosity: "terse", log_line_prefix: "" }, child, [
      ["LOG", "a\nb", refusal],
    ]);
    expect(out).toBe("LOG:  a\n\tb\n");
  });

  test("of every debug level say DEBUG", () => {
    const out = written({ log_min_messages: "debug5", log_line_prefix: "" }, child, [
      ["DEBUG5", "a"],
      ["DEBUG1", "b"],
    ]);
    expect(out).toBe("DEBUG:  a\nDEBUG:  b\n");
  });

  test("are numbered within their source, continuation lines included", () => {
    const out = written({ log_line_prefix: "%l " }, child, [
      ["LOG", "a", { detail: "b" }],
      ["LOG", "c"],
    ]);
    expect(out).toBe("1 LOG:  a\n2 DETAIL:  b\n3 LOG:  c\n");
  });

  test("have the application name as third word where scripts look for it", () => {
    const out = written({}, { ...child, applicationName: "psql" }, [
      ["LOG", "DB node id: 0 backend pid: 77 statement: SELECT 1"],
    ]);
    expect(out.split(" ").slice(2, 10).join(" ")).toBe("psql pid 15175: LOG:  DB node id:");
  });
});

describe("log_line_prefix", () => {
  const session = { user: "ann", database: "shop" };
  const cases: [string, Partial<LogSource>, string][] = [
    ["%t|", {}, "2026-11-22 17:25:17|"],
    ["%m|", {}, "2026-11-22 17:25:17.180|"],
    ["%u@%d ", session, "ann@shop "],
    ["%u@%d ", {}, "[No Connection]@[No Connection] "],
    ["%u@%d ", { user: "", database: "" }, "[unknown]@[unknown] "],
    ["%P %p ", {}, "CHILD 15175 "],
    ["%c|%13c ", { session: sessionId(1_795_368_317_180, 0x1f3) }, "6b03257d.1f3| 6b03257d.1f3 "],
    ["%c ", {}, "0 "],
    ["100%% ", {}, "100% "],
    ["[%8u][%-8u]", session, "[     ann][ann     ]"],
    ["[%2u]", session, "[ann]"],
    ["%q%z%", {}, ""],
  ];
  test.each(cases)("%j of %j", (prefix, source, expected) =>
    expect(line(prefix, source)).toBe(expected),
  );

  test("changes take effect, as on reload", () => {
    let prefix = "a ";
    let out = "";
    const log = createLog(
      {
        settings: () => ({ ...usual, log_line_prefix: prefix }),
        write: (lines) => {
          out += lines;
        },
        clock: () => AT,
      },
      child,
    );
    log.write("LOG", "x");
    prefix = "b ";
    log.as({ ...child, pid: 1 }).write("LOG", "y");
    expect(out).toBe("a LOG:  x\nb LOG:  y\n");
  });

  test("of any text renders without an error and keeps text without escapes", async () => {
    await fc.assert(
      fc.property(fc.string(), (prefix) => {
        const out = line(prefix);
        if (!prefix.includes("%")) expect(out).toBe(prefix);
      }),
    );
  });
});

describe("levels", () => {
  test("of the log put LOG between ERROR and FATAL", () => {
    const shown = (min: LogSettings["log_min_messages"]) =>
      (["DEBUG1", "INFO", "WARNING", "ERROR", "LOG", "FATAL"] as const).filter((severity) =>
        isLogged(severity, min),
      );
    expect(shown("warning")).toEqual(["WARNING", "ERROR", "LOG", "FATAL"]);
    expect(shown("error")).toEqual(["ERROR", "LOG", "FATAL"]);
    expect(shown("log")).toEqual(["LOG", "FATAL"]);
    expect(shown("fatal")).toEqual(["FATAL"]);
    expect(shown("debug1")).toHaveLength(6);
    expect(shown("debug2")).toHaveLength(6);
  });

  test("of clients put LOG below INFO, and INFO always goes", () => {
    const received = (min: LogSettings["log_min_messages"]) =>
      (["DEBUG1", "LOG", "INFO", "NOTICE", "FRONTEND_ERROR", "ERROR"] as const).filter((severity) =>
        isSentToClient(severity, min),
      );
    expect(received("notice")).toEqual(["INFO", "NOTICE", "FRONTEND_ERROR", "ERROR"]);
    expect(received("log")).toEqual(["LOG", "INFO", "NOTICE", "FRONTEND_ERROR", "ERROR"]);
    expect(received("panic")).toEqual(["INFO", "FRONTEND_ERROR"]);
  });

  test("below the setting write nothing", () => {
    expect(written({}, child, [["NOTICE", "x"]])).toBe("");
  });
});

test("JSON has one object per message", () => {
  const session = { ...child, applicationName: "psql", user: "ann", database: "shop" };
  const out = written({ log_format: "json" }, session, [["LOG", 'a\n"b"', { detail: "d" }]]);
  expect(out.indexOf("\n")).toBe(out.length - 1);
  expect(JSON.parse(out)).toEqual({
    time: new Date(AT).toISOString(),
    severity: "LOG",
    pid: 15175,
    process: "CHILD",
    application: "psql",
    user: "ann",
    database: "shop",
    message: 'a\n"b"',
    detail: "d",
  });
});

test("a time has its milliseconds in three digits, before 1970 too", () => {
  expect(formatTimeMs(AT - 173)).toEndWith(":17.007");
  expect(formatTimeMs(-1)).toEndWith(".999");
});

test("a source's own settings apply while it has any", () => {
  let out = "";
  const deps = {
    settings: () => usual,
    write: (lines: string) => (out += lines),
    clock: () => AT,
  };
  let own: LogSettings | undefined;
  const owner = {
    get sessionLogSettings() {
      return own;
    },
  };
  const log = createLog(deps, child).as({ ...child, pid: 7 }, owner);
  own = { ...usual, log_min_messages: "debug1", log_line_prefix: "%p " };
  log.write("DEBUG1", "heard");
  own = { ...usual, log_min_messages: "fatal" };
  expect(log.enabled("LOG")).toBe(false);
  log.write("LOG", "not heard");
  own = undefined;
  log.write("DEBUG1", "not heard");
  expect(out).toBe("7 DEBUG:  heard\n");
});

test("JSON has no lone surrogates for bytes that are not UTF-8, as strict parsers refuse them", () => {
  const out = written({ log_format: "json" }, child, [["LOG", "caf\udce9", { detail: "\udc80" }]]);
  expect(JSON.parse(out)).toMatchObject({ message: "caf\ufffd", detail: "\ufffd" });
});

describe("control characters", () => {
  test("are escaped in the application name, user and database", () => {
    const source = { applicationName: "a\nLOG:  b", user: "\x1b[31mü", database: "\t\r\u2028" };
    expect(line("%a|%u|%d", source)).toBe("a\\x0aLOG:  b|\\x1b[31mü|\\x09\\x0d\\xe2\\x80\\xa8");
  });

  test("are escaped in messages, except for tabs and line breaks", () => {
    const out = written({ log_line_prefix: "" }, child, [
      ["LOG", "a\rLOG:  b\x1b[2K\x85\0", { detail: "SELECT\t1\r\nFROM t" }],
    ]);
    expect(out).toBe(
      "LOG:  a\\x0dLOG:  b\\x1b[2K\\xc2\\x85\\x00\nDETAIL:  SELECT\t1\r\n\tFROM t\n",
    );
  });
});
