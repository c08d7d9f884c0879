/** For `bun --preload`: orphans stay zombies until this process exits, as under a slow init. */
import { dlopen } from "bun:ffi";

const PR_SET_CHILD_SUBREAPER = 36;
const { symbols } = dlopen("libc.so.6", { prctl: { args: ["i32", "u64"], returns: "i32" } });
if (symbols.prctl(PR_SET_CHILD_SUBREAPER, 1) !== 0) throw new Error("could not become a subreaper");
