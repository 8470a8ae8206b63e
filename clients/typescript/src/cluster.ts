import { isIP } from "node:net";
import { performance } from "node:perf_hooks";
import * as grpc from "@grpc/grpc-js";
import { Connection, type Listener } from "./connection.js";
import { UnauthenticatedError, type CacheError } from "./errors.js";
import { DriverServiceClient } from "./generated/cacheservice/driver/v1/driver.js";
import { ClusterServiceClient, MemberState, type KeySet, type Topology } from "./generated/cacheservice/v1/cluster.js";
import { Pacer } from "./pacer.js";
import { namespaceOf, prepareHash, Ring, ringMembers } from "./ring.js";
import { clearInterval, clearTimeout, setInterval, setTimeout } from "./timers.js";
import type { Security } from "./tls.js";

const MIN_REFRESH_MS = 250;
/** A member's address can change without a new ring epoch. */
const MAX_REFRESH_MS = 5000;
/** Under max_concurrent_loads, so can the client's share of it, as other clients start. */
const SHARE_REFRESH_MS = 2000;
/** The time that nodes have to respond in the search for a majority, and the pause between two searches. */
const SEARCH_MS = 1000;
const MAX_RESPONSE_BYTES = 1024 * 1024 * 1024;
const CHANNEL_OPTIONS: grpc.ChannelOptions = {
  "grpc.max_receive_message_length": MAX_RESPONSE_BYTES,
  "grpc.enable_retries": 0,
  "grpc.enable_channelz": 0,
  "grpc.enable_http_proxy": 0, // https_proxy is meant for the internet.
  "grpc.service_config_disable_resolution": 1,
  "grpc.use_local_subchannel_pool": 1,
  "grpc.initial_reconnect_backoff_ms": 50,
  "grpc.max_reconnect_backoff_ms": 1000,
  "grpc.dns_min_time_between_resolutions_ms": 1000,
  "grpc.keepalive_time_ms": 10_000,
  "grpc.keepalive_timeout_ms": 10_000,
  "grpc-node.flow_control_window": 4 * 1024 * 1024,
};

export interface ClusterSettings {
  targets: string[];
  timeoutMs: number;
  security: Security;
  channelOptions: grpc.ChannelOptions;
  token?: () => string;
  onError(error: CacheError): void;
}

/** The constructor of a generated client, such as ExplainServiceClient. */
export type Service<S> = new (address: string, credentials: grpc.ChannelCredentials, options: grpc.ClientOptions) => S;

/** Keeps a connection to each target, and to each member of the ring that it has needed. */
export class Cluster {
  readonly #connections = new Map<string, Connection>();
  /** Connections to former members. They get no new calls, and are closed when idle. */
  readonly #departed = new Set<Connection>();
  readonly #pacer = new Pacer();
  #ring?: Ring;
  /** The next step of building a ring. Calls keep the earlier one meanwhile, and nodes forward them. */
  #building?: NodeJS.Immediate;
  #canHash = false;
  /** The addresses of the ring's members. */
  #members = new Set<string>();
  #topology?: Topology;
  #refreshedAt = -Infinity;
  #described?: Promise<void>;
  /** Runs under max_concurrent_loads, even without calls: once an outage has begun, it is too late to ask. */
  #shareTimer?: NodeJS.Timeout;
  /** The latest topology if it lacks a majority, whether it is applied or waits for a search. */
  #withoutMajority?: Topology;
  /** Ends the search for a majority, or the pause after it. */
  #stopSearch?: () => void;

  constructor(
    private readonly settings: ClusterSettings,
    private readonly listener: Listener,
  ) {
    for (const target of settings.targets) this.#connect(target);
    this.#startAll();
    void prepareHash().then((canHash) => {
      this.#canHash = canHash;
      if (canHash && this.#topology) this.#build(Ring.build(this.#topology));
    });
  }

  get size(): number {
    return this.#connections.size;
  }

  get connections(): Connection[] {
    return [...this.#connections.values()];
  }

  get isDown(): boolean {
    return this.connections.every((connection) => connection.isDown);
  }

  /** The size of a message that the channels are sure to accept. */
  get maxResponseBytes(): number {
    const given = this.settings.channelOptions["grpc.max_receive_message_length"] ?? 0;
    return given > 0 ? Math.min(given, MAX_RESPONSE_BYTES) : MAX_RESPONSE_BYTES;
  }

  /** The last one that a node has sent. */
  get topology(): Topology | undefined {
    return this.#topology;
  }

  /** Resolves when the first request for the topology has ended, if one was made. A lease may arrive before that. */
  get described(): Promise<void> | undefined {
    return this.#described;
  }

  primary(key: string): Connection | undefined {
    return this.#connections.get(this.#ring?.primary(key)?.address ?? "");
  }

  /** Returns the key's primary if it is healthy, or else the best open connection: any node forwards any key. */
  choose(key: string, tried: Set<string> | undefined, now: number): Connection | undefined {
    const primary = this.primary(key);
    if (primary?.isHealthy(now) && !tried?.has(primary.address)) return primary;
    primary?.start();
    const open = this.connections.filter((each) => each.isOpen);
    const responsive = open.filter((each) => each.isResponsive);
    const untried = (responsive.length ? responsive : open).filter((each) => !tried?.has(each.address));
    const healthy = untried.filter((each) => each.isHealthy(now));
    // A target that has left the ring may be serving behind a partition.
    const members = healthy.filter((each) => this.#members.has(each.address));
    const isPrimaryOpening = primary && !primary.isOpen && !primary.error;
    if (!(isPrimaryOpening ? healthy : members).length) this.#startAll();
    const best = members.length ? members : healthy.length ? healthy : untried;
    return best[Math.floor(Math.random() * best.length)];
  }

  /** Whether the key is journaled, strict or never evicted; undefined until a node has said. */
  retains(key: string): boolean | undefined {
    const keys = this.#topology?.retainedKeys;
    return keys && includes(keys, key);
  }

  /** Whether the key's namespace is known to have `near_cache = true`. */
  isExact(key: string): boolean {
    const keys = this.#topology?.nearCacheKeys;
    return keys !== undefined && includes(keys, key);
  }

  /** Whether a key with the prefix may be strict or journaled. */
  mayProtect(prefix: string): boolean {
    const keys = this.#topology?.protectedKeys;
    if (!keys) return true;
    if (prefix.includes(":")) return keys.byDefault !== keys.exceptions.includes(prefix.split(":", 1)[0]);
    return keys.byDefault || keys.exceptions.some((name) => name.startsWith(prefix));
  }

  /** Returns a generated client on the channel of another one. */
  stub<S>(service: Service<S>, other: grpc.Client): S {
    const options = { channelOverride: other.getChannel(), interceptors: [this.#addHeaders] };
    return new service("", grpc.credentials.createInsecure(), options); // The channel keeps its own.
  }

  /** Asks a node for the topology if it has reported another ring epoch, or if the last answer is old. */
  refresh(connection: Connection, now: number, ringEpoch?: bigint): void {
    const isCurrent = this.#topology && this.#topology.ringEpoch === ringEpoch;
    const longest = this.#hasLimit ? SHARE_REFRESH_MS : MAX_REFRESH_MS;
    if (now < this.#refreshedAt + (isCurrent ? longest : MIN_REFRESH_MS)) return;
    this.#refreshedAt = now;
    const options = { deadline: Date.now() + this.settings.timeoutMs };
    const { promise, resolve } = Promise.withResolvers<void>();
    this.#described ??= promise;
    this.stub(ClusterServiceClient, connection.stub).describe({}, new grpc.Metadata(), options, (_, response) => {
      resolve();
      if (response?.topology && this.#trusts(connection, response.topology)) this.#offer(response.topology);
    });
  }

  /** Whether the node may introduce a new cluster id. Elsewhere, another cluster has reused a member's address. */
  mayReplaceCluster(connection: Connection): boolean {
    if (!this.settings.targets.includes(connection.address) || this.connections.some((each) => each.isOpen))
      return false;
    this.#startAll();
    return this.connections.every((each) => each.error);
  }

  expire(now: number, hasAborts: boolean): void {
    for (const connection of [...this.connections, ...this.#departed]) connection.expire(now, hasAborts);
    this.#closeDeparted();
  }

  close(): void {
    clearInterval(this.#shareTimer);
    clearImmediate(this.#building);
    this.#stopSearch?.();
    for (const connection of [...this.connections, ...this.#departed]) connection.close();
    this.#connections.clear();
    this.#departed.clear();
  }

  get #hasLimit(): boolean {
    return this.#topology?.origins.some((origin) => origin.maxConcurrentLoads > 0) ?? false;
  }

  #refreshShare(): void {
    const now = performance.now();
    const healthy = this.connections.filter((each) => each.isHealthy(now));
    if (healthy.length) this.refresh(healthy[Math.floor(Math.random() * healthy.length)], now);
  }

  #trusts(connection: Connection, { clusterId }: Topology): boolean {
    if (this.#connections.get(connection.address) !== connection) return false;
    return !this.#topology || clusterId === this.#topology.clusterId || this.mayReplaceCluster(connection);
  }

  /** A topology that lacks a majority replaces a majority's only after a search has found no node with one. */
  #offer(topology: Topology): void {
    const held = this.#topology;
    if (!topology.lacksMajority || held?.clusterId !== topology.clusterId || held.lacksMajority) this.#apply(topology);
    this.#withoutMajority = topology.lacksMajority ? topology : undefined;
    if (!this.#stopSearch) this.#search();
  }

  /** Asks all nodes, dead ones included, for a topology with a majority. It repeats that while there is none. */
  #search(): void {
    this.#stopSearch = undefined;
    if (!this.#withoutMajority) return;
    const members = this.#withoutMajority.members.filter(({ state }) => state !== MemberState.LEFT);
    const waiting = new Set([...this.#connections.keys(), ...members.map(({ address }) => address)]);
    const stops = [...waiting].map((address) =>
      this.#ask(address, (topology) => {
        if (!waiting.delete(address)) return;
        const isFound = topology?.clusterId === this.#topology?.clusterId && topology?.lacksMajority === false;
        if (!isFound && waiting.size) return;
        this.#stopSearch?.();
        const pause = setTimeout(() => this.#search(), SEARCH_MS).unref();
        this.#stopSearch = () => clearTimeout(pause);
        if (isFound) this.#offer(topology);
        else if (this.#withoutMajority) this.#apply(this.#withoutMajority);
      }),
    );
    this.#stopSearch = () => {
      waiting.clear();
      for (const stop of stops) stop();
    };
  }

  /** Asks any address for its topology. Returns a function that must be called to end the call and its channel. */
  #ask(address: string, onEnd: (topology?: Topology) => void): () => void {
    let stop = () => this.#pacer.cancel(ask);
    const ask = () => {
      const known = this.#connections.get(address)?.stub;
      const stub = known ? this.stub(ClusterServiceClient, known) : this.#dial(ClusterServiceClient, address);
      const options = { deadline: Date.now() + SEARCH_MS };
      const call = stub.describe({}, new grpc.Metadata(), options, (_, response) => onEnd(response?.topology));
      stop = () => {
        call.cancel();
        if (!known) stub.close();
      };
    };
    this.#pacer.run(ask);
    return () => stop();
  }

  #apply(topology: Topology): void {
    const addresses = ringMembers(topology).map((member) => member.address);
    if (!addresses.length) return;
    const hasMoved = [...this.#members].some((address, index) => address !== addresses[index]);
    if (this.#canHash && (hasMoved || topology.ringEpoch !== this.#topology?.ringEpoch))
      this.#build(Ring.build(topology, this.#ring));
    // A node that is the primary of no loaded key has counted no client.
    topology.loadingClients ||= this.#topology?.loadingClients ?? 0;
    this.#topology = topology;
    clearInterval(this.#shareTimer);
    if (this.#hasLimit) this.#shareTimer = setInterval(() => this.#refreshShare(), SHARE_REFRESH_MS).unref();
    this.#members = new Set(addresses);
    // The targets stay, because the members' own addresses may be unreachable from here.
    const wanted = new Set([...addresses, ...this.settings.targets]);
    for (const address of wanted) this.#connect(address);
    for (const connection of this.connections.filter(({ address }) => !wanted.has(address))) {
      this.#connections.delete(connection.address);
      this.#departed.add(connection);
    }
    this.#closeDeparted();
  }

  #build(steps: Generator<void, Ring>): void {
    clearImmediate(this.#building);
    const step = steps.next();
    if (step.done) this.#ring = step.value;
    else this.#building = setImmediate(() => this.#build(steps));
  }

  #closeDeparted(): void {
    for (const connection of this.#departed) {
      if (!connection.isIdle) continue;
      this.#departed.delete(connection);
      connection.close();
    }
  }

  #startAll(): void {
    for (const connection of this.#connections.values()) connection.start();
  }

  #connect(address: string): void {
    if (this.#connections.has(address)) return;
    const dial = () => this.#dial(DriverServiceClient, address);
    this.#connections.set(address, new Connection(address, dial, this.listener, this.#pacer));
  }

  #dial<S>(service: Service<S>, address: string): S {
    const { credentials, options } = this.settings.security(address);
    const all = { ...CHANNEL_OPTIONS, ...options, ...this.settings.channelOptions, interceptors: [this.#addHeaders] };
    return new service(targetOf(address), credentials, all);
  }

  readonly #addHeaders: grpc.Interceptor = (options, nextCall) =>
    new grpc.InterceptingCall(nextCall(options), {
      start: (metadata, listener, next) => {
        if (this.#topology) metadata.set("cacheservice-cluster", percentEncode(this.#topology.clusterId));
        try {
          if (this.settings.token) metadata.set("authorization", `Bearer ${this.settings.token().trim()}`);
        } catch {
          // The cause is left out, because it may contain the token.
          this.settings.onError(new UnauthenticatedError("the token cannot be read, or is not printable ASCII"));
        }
        next(metadata, listener);
      },
    });
}

function includes({ byDefault, exceptions }: KeySet, key: string): boolean {
  return byDefault !== (exceptions.length > 0 && exceptions.includes(namespaceOf(key)));
}

/** Encodes all but "/" and the unreserved characters of RFC 3986. Nodes compare the encoded form. */
function percentEncode(text: string): string {
  return text.replace(/[^\w.~/-]/gu, (found) => Buffer.from(found).toString("hex").toUpperCase().replace(/../g, "%$&"));
}

/** Names an IP address as such. gRPC's default resolver would wait for a timer, which a test may have faked. */
function targetOf(address: string): string {
  const version = isIP(address.replace(/^\[|\]?:\d+$/g, ""));
  return version && /^(\[.+\]|[^:]+):\d+$/.test(address) ? `ipv${version}:${address}` : address;
}
