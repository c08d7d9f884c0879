import { describe, expect, test } from "bun:test";
import * as fc from "fast-check";
import {
  lastRotationTime,
  rotationReason,
  rotationTime,
  strftime,
} from "../../../core/log/log_file.ts";
import { syslogLines, syslogPriority } from "../../../core/log/syslog.ts";

const at = (hour: number, minute = 0, second = 0) =>
  new Date(2026, 10, 2, hour, minute, second).getTime();

describe("strftime", () => {
  test.each([
    ["pgpool-%Y-%m-%d_%H%M%S.log", "pgpool-2026-11-02_170509.log"],
    ["%F %T %R %D", "2026-11-02 17:05:09 17:05 11/02/26"],
    ["%a %A %b %B %e %j", "Mon Monday Nov November  2 306"],
    ["%I%p %u %w %C%y", "05PM 1 1 2026"],
    ["%U %W %V %G %g", "44 44 45 2026 26"],
    ["%k|%l|%P|%-d|%-e|%-M|%-F", "17| 5|pm|2|2|5|2026-11-02"],
    ["100%% %Q %-Q %", "100% %Q %-Q %"],
    ["plain", "plain"],
  ])("%s is %s", (pattern, expected) => expect(strftime(pattern, at(17, 5, 9))).toBe(expected));

  test.each([
    [new Date(2027, 0, 1), "00 00 53 2026"],
    [new Date(2027, 0, 3), "01 00 53 2026"],
    [new Date(2027, 0, 4), "01 01 01 2027"],
    [new Date(2024, 11, 30), "52 53 01 2025"],
  ])("counts the weeks around a new year: %p", (day, weeks) =>
    expect(strftime("%U %W %V %G", day.getTime())).toBe(weeks),
  );

  test("formats the UTC offset", () => {
    const t = new Date(at(17));
    expect(strftime("GMT%z", t.getTime())).toBe(t.toTimeString().slice(9, 17));
  });

  test("formats 12-hour times", () => {
    expect([0, 1, 12, 13].map((hour) => strftime("%I%p", at(hour)))).toEqual([
      "12AM",
      "01AM",
      "12PM",
      "01PM",
    ]);
  });
});

describe("rotation by age", () => {
  const ZONE = "TZ";
  const rules = (log_rotation_age: number) => ({ log_rotation_age, log_rotation_size: 0 });

  test.each([
    [60, at(17, 5), at(18)],
    [60, at(17), at(18)],
    [30, at(17, 29, 59), at(17, 30)],
    [1440, at(17, 5), new Date(2026, 10, 3).getTime()],
  ])("every %d minutes falls on whole multiples of local time", (age, now, next) =>
    expect(rotationTime(now, rules(age))).toBe(next),
  );

  test.each([
    ["2026-10-23T12:00", "2026-10-26T08:00", "2026-10-26 00:00"],
    ["2026-10-24T12:00", "2026-10-25T10:00", "2026-10-25 00:00"],
    ["2026-10-25T00:10", "2026-10-25T23:10", "2026-10-25 23:00"],
    ["2026-03-28T12:00", "2026-03-29T10:00", "2026-03-29 00:00"],
    ["2026-03-28T12:00", "2026-03-30T00:30", "2026-03-30 00:00"],
  ])("names the right day around a DST change: %s to %s", (opened, now, name) => {
    const { timeZone } = Intl.DateTimeFormat().resolvedOptions();
    process.env[ZONE] = "Europe/Berlin";
    try {
      const file = { rotateAt: rotationTime(Date.parse(opened), rules(1440)), sizeBytes: 0 };
      expect(strftime("%F %R", lastRotationTime(file, rules(1440), Date.parse(now)))).toBe(name);
    } finally {
      process.env[ZONE] = timeZone;
    }
  });

  test("is disabled by 0", () => expect(rotationTime(at(17), rules(0))).toBeUndefined());

  test("is always later than now, by the age at most", async () => {
    await fc.assert(
      fc.property(fc.integer({ min: 1, max: 100_000 }), fc.nat(2 ** 41), (age, now) => {
        const next = rotationTime(now, rules(age)) ?? 0;
        expect(next).toBeGreaterThan(now);
        expect(next).toBeLessThanOrEqual(now + age * 60_000);
      }),
    );
  });
});

test("a file rotates at its size or age limit", () => {
  const rules = { log_rotation_age: 60, log_rotation_size: 1 };
  const file = { rotateAt: at(18), sizeBytes: 1023 };
  expect(rotationReason(file, rules, at(17, 59))).toBeUndefined();
  expect(rotationReason({ ...file, sizeBytes: 1024 }, rules, at(17, 59))).toBe("size");
  expect(rotationReason(file, rules, at(18))).toBe("age");
  expect(
    rotationReason({ ...file, sizeBytes: 1e9 }, { ...rules, log_rotation_size: 0 }, 0),
  ).toBeUndefined();
});

describe("syslog", () => {
  test.each([
    ["LOCAL0", "DEBUG3", 135],
    ["LOCAL0", "LOG", 134],
    ["LOCAL0", "INFO", 134],
    ["LOCAL0", "WARNING", 133],
    ["LOCAL0", "ERROR", 132],
    ["LOCAL0", "FATAL", 131],
    ["LOCAL7", "PANIC", 186],
  ] as const)("%s %s is priority %d", (facility, severity, priority) =>
    expect(syslogPriority(facility, severity)).toBe(priority),
  );

  test("numbers messages, and the lines of long ones", () => {
    expect(syslogLines(7, "one line")).toEqual(["[7] one line"]);
    expect(syslogLines(8, "two\n\nlines")).toEqual(["[8-1] two", "[8-2] lines"]);
    const long = `${"word ".repeat(200)}end`;
    const lines = syslogLines(9, long);
    expect(lines).toHaveLength(2);
    expect(lines[0]).toBe(`[9-1] ${"word ".repeat(180).trimEnd()}`);
  });

  test("loses no word and has no line too long", async () => {
    const words = fc.array(fc.stringMatching(/^[a-zé]{1,80}$/), { minLength: 1, maxLength: 200 });
    await fc.assert(
      fc.property(words, (words) => {
        const lines = syslogLines(1, words.join(" ")).map((line) => line.replace(/^\S+ /, ""));
        expect(lines.join(" ").split(" ")).toEqual(words);
        expect(lines.every((line) => Buffer.byteLength(line) <= 900)).toBe(true);
      }),
    );
  });
});
