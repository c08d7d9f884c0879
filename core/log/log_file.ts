/** Decides when the log is rotated, and the name of the next file. */

/** Rotation and file names use local time. */
const localOffsetMs = (ms: number): number => -new Date(ms).getTimezoneOffset() * 60_000;

type RotationRules = {
  /** Minutes; 0 is never. */
  readonly log_rotation_age: number;
  /** Kilobytes; 0 is never. */
  readonly log_rotation_size: number;
};

/** The next multiple of log_rotation_age in local time; undefined when it is 0. */
export function rotationTime(now: number, { log_rotation_age }: RotationRules): number | undefined {
  if (log_rotation_age === 0) return undefined;
  const interval = log_rotation_age * 60_000;
  const local = now + localOffsetMs(now);
  return now + interval - (local % interval);
}

type OpenFile = {
  /** The result of `rotationTime` when the file was opened. */
  readonly rotateAt: number | undefined;
  readonly sizeBytes: number;
};

/** The reason to begin a new log file before the next line, if there is one. */
export function rotationReason(
  file: OpenFile,
  rules: RotationRules,
  now: number,
): "age" | "size" | undefined {
  if (file.rotateAt !== undefined && now >= file.rotateAt) return "age";
  const sizeMax = rules.log_rotation_size * 1024;
  return sizeMax > 0 && file.sizeBytes >= sizeMax ? "size" : undefined;
}

/** The file name timestamp for age-based rotation: the last scheduled rotation time. */
export function lastRotationTime(file: OpenFile, rules: RotationRules, now: number): number {
  if (file.rotateAt === undefined || rules.log_rotation_age === 0) return now;
  const local = now + localOffsetMs(now);
  const due = local - (local % (rules.log_rotation_age * 60_000));
  // Daylight saving time may have changed since then.
  const offsetThen = localOffsetMs(due - localOffsetMs(now));
  return Math.max(file.rotateAt, due - offsetThen);
}

const DAYS = ["Sunday", "Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday"];
const MONTHS = [
  "January",
  "February",
  "March",
  "April",
  "May",
  "June",
  "July",
  "August",
  "September",
  "October",
  "November",
  "December",
];

const padded = (value: number, width = 2): string => String(value).padStart(width, "0");

/** strftime(3) in the C locale and local time. Unknown conversions stay as they are. */
export function strftime(pattern: string, ms: number): string {
  const t = new Date(ms);
  return pattern.replace(/%(-?)([a-zA-Z%])/g, (all, unpadded: string, letter: string) => {
    const text = conversion(letter, t) ?? all;
    return unpadded ? text.replace(/^[0 ]+(?=\d+$)/, "") : text;
  });
}

function conversion(letter: string, t: Date): string | undefined {
  const month = MONTHS[t.getMonth()] ?? "";
  const day = DAYS[t.getDay()] ?? "";
  const composed = COMPOSED[letter];
  if (composed !== undefined) return strftime(composed, t.getTime());
  switch (letter) {
    case "Y":
      return String(t.getFullYear());
    case "C":
      return padded(Math.trunc(t.getFullYear() / 100));
    case "y":
      return padded(t.getFullYear() % 100);
    case "m":
      return padded(t.getMonth() + 1);
    case "d":
      return padded(t.getDate());
    case "e":
      return String(t.getDate()).padStart(2);
    case "H":
      return padded(t.getHours());
    case "I":
      return padded(t.getHours() % 12 || 12);
    case "k":
      return String(t.getHours()).padStart(2);
    case "l":
      return String(t.getHours() % 12 || 12).padStart(2);
    case "M":
      return padded(t.getMinutes());
    case "S":
      return padded(t.getSeconds());
    case "p":
      return t.getHours() < 12 ? "AM" : "PM";
    case "P":
      return t.getHours() < 12 ? "am" : "pm";
    case "z":
      return offsetText(-t.getTimezoneOffset());
    case "a":
      return day.slice(0, 3);
    case "A":
      return day;
    case "b":
    case "h":
      return month.slice(0, 3);
    case "B":
      return month;
    case "j":
      return padded(dayOfYear(t), 3);
    case "u":
      return String(t.getDay() || 7);
    case "w":
      return String(t.getDay());
    case "U":
      return padded(weekOfYear(t, t.getDay()));
    case "W":
      return padded(weekOfYear(t, daysSinceMonday(t)));
    case "V":
      return padded(Math.ceil(dayOfYear(thursdayOf(t)) / 7));
    case "G":
      return conversion("Y", thursdayOf(t));
    case "g":
      return conversion("y", thursdayOf(t));
    case "s":
      return String(Math.trunc(t.getTime() / 1000));
    case "%":
      return "%";
    default:
      return undefined;
  }
}

const COMPOSED: { readonly [letter: string]: string } = {
  F: "%Y-%m-%d",
  T: "%H:%M:%S",
  R: "%H:%M",
  D: "%m/%d/%y",
};

function dayOfYear(t: Date): number {
  const midnight = Date.UTC(t.getFullYear(), t.getMonth(), t.getDate());
  return (midnight - Date.UTC(t.getFullYear(), 0, 0)) / 86_400_000;
}

const daysSinceMonday = (t: Date): number => (t.getDay() + 6) % 7;

/** The days before the year's first whole week are week 0. */
const weekOfYear = (t: Date, daysIntoWeek: number): number =>
  Math.ceil((dayOfYear(t) - daysIntoWeek) / 7);

/** By ISO 8601 a week belongs to the year of its Thursday. */
const thursdayOf = (t: Date): Date =>
  new Date(t.getFullYear(), t.getMonth(), t.getDate() - daysSinceMonday(t) + 3);

function offsetText(minutes: number): string {
  const size = Math.abs(minutes);
  return `${minutes < 0 ? "-" : "+"}${padded(Math.trunc(size / 60))}${padded(size % 60)}`;
}
