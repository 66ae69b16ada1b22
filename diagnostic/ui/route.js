// Navigation state in the fragment of the address: `#/n/NETWORK/t/TABLE/e/KEY?p=PREFIX&c=CURSOR`, or `#/tables` without a network.

/** Converts a navigation state to a fragment. */
export function toHash({ network, table, key, prefix, cursor }) {
  let hash = network ? `#/n/${encodeURIComponent(network)}` : "#/tables";
  if (network && table) hash += `/t/${encodeURIComponent(table)}`;
  if (network && table && key) hash += `/e/${encodeURIComponent(key)}`;
  const query = [];
  if (prefix) query.push(`p=${encodeURIComponent(prefix)}`);
  if (cursor) query.push(`c=${encodeURIComponent(cursor)}`);
  return query.length > 0 ? `${hash}?${query.join("&")}` : hash;
}

/** Parses a fragment. Omits invalid parts. */
export function fromHash(hash) {
  if (!hash.startsWith("#/")) return {};
  try {
    const [path, query = ""] = hash.slice(2).split("?");
    const parts = path.split("/");
    const after = (mark, at) => (parts[at] === mark && parts[at + 1] ? decodeURIComponent(parts[at + 1]) : undefined);
    const asked = new Map(query.split("&").map((pair) => [pair.slice(0, 1), decodeURIComponent(pair.slice(2))]));
    return {
      network: after("n", 0),
      table: after("t", 2),
      key: after("e", 4),
      prefix: asked.get("p"),
      cursor: asked.get("c"),
    };
  } catch {
    return {};
  }
}
