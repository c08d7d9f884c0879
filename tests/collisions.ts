/** Strings with colliding 32-bit hashes, which pgpool must still distinguish. */
export const collisions: readonly (readonly [hash: string, one: string, other: string])[] = [
  ["CRC-32", "SELECT 4110059549", "SELECT 2901651790"],
  ["Adler-32", "SELECT 2027808452", "SELECT 2162395217"],
  ["MurmurHash2", "SELECT 274166041", "SELECT 1231379583"],
  ["MurmurHash3", "SELECT 4270489627", "SELECT 3158697819"],
  ["xxHash32", "SELECT 1696351371", "SELECT 838273948"],
  ["CityHash32", "SELECT 481656376", "SELECT 2531706005"],
  ["FNV-1a", "SELECT 998598466", "SELECT 174159074"],
  ["Java's hashCode", "SELECT 3853730983", "SELECT 1409977000"],
  // With the three zero bytes that stand after them in a Parse message.
  ["MurmurHash2 of a Parse", "SELECT 1981856899", "SELECT 2032467325"],
  ["MurmurHash3 of a Parse", "SELECT 2225640829", "SELECT 1263115043"],
  ["xxHash32 of a Parse", "SELECT 2451043765", "SELECT 2279126063"],
  ["CityHash32 of a Parse", "SELECT 1100619245", "SELECT 1678179773"],
];
