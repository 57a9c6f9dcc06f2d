// API helpers and a manually stepped group member (protocol: "Client requirements").

let requests = 0;

export async function call(url, method, path, body, headers = {}) {
  const response = await fetch(`${url}/coord/v1/${path}`, {
    method,
    headers: { "content-type": "application/json", ...headers },
    body: body === undefined ? undefined : JSON.stringify(body),
  });
  const text = await response.text();
  if (!response.ok) throw new Error(`${method} ${path}: ${response.status} ${text}`);
  return JSON.parse(text);
}

export function createStream(url, stream, shards, groups = ["billing"], headers) {
  return call(url, "POST", `streams/${encodeURIComponent(stream)}`, { initialShardCount: shards, consumerGroups: groups, requestedBy: "test" }, headers);
}

export class Member {
  constructor(url, id, { stream = "orders", group = "billing", keepsOrder = false } = {}) {
    this.watermark = keepsOrder ? 0 : undefined;
    this.path = `streams/${encodeURIComponent(stream)}/groups/${encodeURIComponent(group)}/members/${encodeURIComponent(id)}/heartbeat`;
    Object.assign(this, { url, id, epoch: 0, version: 0, sequence: 0, token: undefined, owned: [], draining: new Map(), inFlight: 0, ignoresRevocation: false, instance: crypto.randomUUID() });
  }

  /** Sends one heartbeat. If `inFlight` is positive, drains stay open until `finish()`. */
  async beat() {
    this.sequence += 1;
    const shard = (shardIndex) => ({ shardIndex });
    const revoking = [...this.draining].map(([index, state]) => ({ shard: shard(index), state, inFlight: state === "REVOKED" ? 0 : this.inFlight }));
    const reported = new Set([...this.draining].filter(([, state]) => state === "REVOKED").map(([index]) => index));
    requests += 1;
    const response = await call(this.url, "POST", this.path, {
      protocolVersion: 1, requestId: String(requests), memberId: this.id, memberEpoch: this.epoch, metadataVersion: this.version, metadataToken: this.token,
      runtimeConsumerCapacity: { runtimeMaxConcurrency: 4, availableConcurrency: 4 }, instanceId: this.instance, sequence: this.sequence, watermark: this.watermark,
      ownedShards: (this.ignoresRevocation ? [...this.owned, ...this.draining.keys()] : this.owned).map(shard), revokingShards: this.ignoresRevocation ? [] : revoking,
    });
    if (response.status === "FENCED_MEMBER_EPOCH" || response.status === "UNKNOWN_MEMBER_ID") {
      if (this.neverRejoins) this.beat = async () => response;
      Object.assign(this, { epoch: 0, version: response.metadataVersion, token: undefined, owned: [], draining: new Map() });
      return response;
    }
    if (response.status !== "OK") return response;
    const assigned = response.assignment.assignedShards.map((item) => item.shardIndex);
    for (const index of reported) this.draining.delete(index);
    for (const index of this.owned) if (!assigned.includes(index)) this.draining.set(index, this.inFlight ? "DRAINING" : "REVOKED");
    for (const index of assigned) this.draining.delete(index);
    Object.assign(this, { epoch: response.memberEpoch, version: response.metadataVersion, token: response.metadataToken, owned: assigned });
    return response;
  }

  finish() {
    this.inFlight = 0;
    for (const index of this.draining.keys()) this.draining.set(index, "REVOKED");
  }

  leave() {
    this.finish();
    for (const index of this.owned) this.draining.set(index, "REVOKED");
    Object.assign(this, { owned: [], epoch: -1 });
    return this.beat();
  }
}

/** Sends heartbeats from all members until the group is stable. */
export async function settle(url, members, { stream = "orders", group = "billing" } = {}, headers) {
  for (let round = 0; round < 40; round += 1) {
    for (const member of members) await member.beat();
    const found = await call(url, "GET", `streams/${encodeURIComponent(stream)}/groups/${encodeURIComponent(group)}`, undefined, headers);
    if (found.state === "STABLE") return;
  }
  throw new Error("the group does not become stable");
}

/** Sends heartbeats in the background until `stop()`. */
export function startHeartbeats(members, everyMs = 300) {
  let stopped = false;
  const done = (async () => {
    while (!stopped) {
      for (const member of members) if (!stopped) await member.beat().catch(() => {});
      await new Promise((resolve) => setTimeout(resolve, everyMs));
    }
  })();
  return { stop: () => { stopped = true; return done; } };
}
