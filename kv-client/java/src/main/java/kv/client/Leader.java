package kv.client;

import java.util.List;
import java.util.Optional;

/**
 * An elected candidate.
 *
 * @param value the text that the candidate published, such as its address
 * @param token the fencing token, which is higher for each later leader
 */
public record Leader(String value, long token) {
    static Optional<Leader> of(List<Claim> claims) {
        return claims.stream().filter(Claim::holds).findFirst().map(claim -> new Leader(claim.owner(), claim.token()));
    }
}
