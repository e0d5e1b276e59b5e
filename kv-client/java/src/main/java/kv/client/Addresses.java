package kv.client;

import java.util.Arrays;
import java.util.List;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/** Parses and validates {@code host:port} endpoints. */
final class Addresses {
    private static final Pattern ADDRESS = Pattern.compile("([\\w.-]+|\\[[0-9a-fA-F:.]+\\]):(\\d{1,5})");
    private static final Pattern LOOPBACK =
            Pattern.compile("(localhost|127(\\.(25[0-5]|2[0-4]\\d|1?\\d?\\d)){3}|\\[::1\\]):\\d+");

    private Addresses() {}

    /** An item may hold several, with commas, as variables of the environment do. */
    static List<String> endpoints(List<String> items) {
        List<String> endpoints = items.stream()
                .flatMap(item -> Arrays.stream(item.split(",", -1)))
                .map(String::strip)
                .filter(item -> !item.isEmpty())
                .distinct()
                .toList();
        if (endpoints.isEmpty()) {
            throw KvException.invalid("endpoints", "at least one is needed: host:port of any node");
        }
        endpoints.forEach(Addresses::check);
        return endpoints;
    }

    private static void check(String address) {
        Matcher parts = ADDRESS.matcher(address);
        String why;
        if (address.contains("@")) {
            // What is before it may be a password, and is not shown.
            throw KvException.invalid("endpoints", "an endpoint names a user: write host:port, and pass credentials");
        } else if (address.contains("/")) {
            why = "is a URL: write host:port alone";
        } else if (!address.contains(":") || address.endsWith("]")) {
            why = "has no port: write " + address + ":7001";
        } else if (!parts.matches()) {
            why = "is not host:port, such as 10.0.0.1:7001 or [::1]:7001";
        } else if (Integer.parseInt(parts.group(2)) > 65_535 || Integer.parseInt(parts.group(2)) == 0) {
            why = "has no port in the range 1 to 65535";
        } else {
            return;
        }
        throw KvException.invalid("endpoints", "\"" + address + "\" " + why);
    }

    static boolean isLoopback(String address) {
        return LOOPBACK.matcher(address).matches();
    }
}
