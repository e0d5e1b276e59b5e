// Client authentication with an API key, a token, or a password that is exchanged for tokens.
//
// Invariant: credentials are kept in private fields, and never appear in error messages or inspection output.

import { invalid } from "../errors.js";
import { ErrorResponse, Failure } from "../failure.js";
import { type Channel, LOGIN } from "./channel.js";
import { PRINTABLE, type TokenProvider, TokenSource } from "./token-source.js";

/** What is left of a token when the next one is asked for. */
const LEFT_MS = 300_000;

/** What was said more lately is not made better by another login. */
const FRESH_MS = 1000;

/** A password takes a node tens of milliseconds, and others may wait there. */
const LOGIN_MS = 5000;

export interface Proof {
    /** An API key from `kvctl api-key create`, or a login token. */
    readonly token?: string | undefined;
    /** Another name for `token`. */
    readonly bearer?: string | undefined;
    /**
     * The path of a file with a token or key. It is read again when the token is older than 10 s, and when a node refuses
     * it. If that fails, the previous token stays in use.
     */
    readonly tokenFile?: string | undefined;
    /** Returns a token. Called whenever `tokenFile` would be read. */
    readonly tokenProvider?: TokenProvider | undefined;
    /** With `password`: the client logs in when it connects, and again before its token expires. */
    readonly user?: string | undefined;
    readonly password?: string | undefined;
}

/** What to say with a call, and since when it is said. */
export interface Pass {
    /** Empty for nothing. */
    readonly bearer: string;
    readonly since: number;
}

export class Credentials {
    readonly source: TokenSource | undefined;
    readonly #login: { user: string; password: string } | undefined;
    #pass: Pass | undefined;
    #expiresMs = Number.POSITIVE_INFINITY;

    constructor({ token, bearer, tokenFile, tokenProvider, user, password }: Proof) {
        if (token !== undefined && bearer !== undefined) {
            throw invalid("bearer", "is another name for token: set only one of them");
        }
        const [field, fixed] = token === undefined ? ["bearer", bearer] : ["token", token];
        if (tokenFile !== undefined || tokenProvider !== undefined) {
            this.source = toSource({ token, bearer, tokenFile, tokenProvider, user, password });
        } else if (user === undefined && password === undefined) {
            if (fixed !== undefined && !(typeof fixed === "string" && PRINTABLE.test(fixed.trim()))) {
                throw invalid(field, "must be an API key or a token: a non-empty string without spaces");
            }
            this.#pass = { bearer: fixed?.trim() ?? "", since: 0 };
        } else if (typeof user !== "string" || typeof password !== "string") {
            throw invalid("user", "must be set together with a password, and both must be strings");
        } else if (fixed === undefined) {
            this.#login = { user, password };
        } else {
            throw invalid(field, "cannot be combined with user and password");
        }
    }

    get isSet(): boolean {
        return this.#pass?.bearer !== "";
    }

    /** Logs in over this channel if it has to. Logins are not shared: another node may answer sooner than this one. */
    async pass(channel: Channel): Promise<Pass | Failure> {
        if (this.source) {
            return { bearer: this.source.current(), since: 0 };
        }
        const known = this.#pass;
        // This machine's clock may be wrong: a new token is taken as it is.
        if (known && (performance.now() - known.since < LEFT_MS || Date.now() + LEFT_MS < this.#expiresMs)) {
            return known;
        }
        const given = this.#login && (await channel.ask(LOGIN, this.#login, "", performance.now() + LOGIN_MS));
        if (given instanceof Failure) {
            return given;
        }
        if (!(given && PRINTABLE.test(given.token))) {
            return new ErrorResponse("", "the login gave no usable token");
        }
        this.#pass = { bearer: given.token, since: performance.now() };
        this.#expiresMs = Number(given.expiresMs);
        return this.#pass;
    }

    /** A node refused this pass: whether a new login may help. Tokens also end with the cluster's secret. */
    renew(refused: Pass): boolean {
        if (!this.#login || performance.now() - refused.since < FRESH_MS) {
            return false;
        }
        if (this.#pass === refused) {
            this.#pass = undefined;
        }
        return true;
    }
}

function toSource(proof: Proof): TokenSource {
    const [first, second] = Object.entries(proof).filter(([, value]) => value !== undefined);
    if (first && second) {
        throw invalid(second[0], `cannot be combined with ${first[0]}`);
    }
    const { tokenFile = "", tokenProvider } = proof;
    return tokenProvider === undefined ? TokenSource.ofFile(tokenFile) : TokenSource.ofProvider(tokenProvider);
}
