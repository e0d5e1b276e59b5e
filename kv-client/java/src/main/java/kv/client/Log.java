package kv.client;

import java.util.function.Supplier;

/** Writes to the platform logger {@code kv.client}, which applications can route to their logging framework. */
final class Log {
    private static final System.Logger LOGGER = System.getLogger("kv.client");

    private Log() {}

    static void debug(Supplier<String> message) {
        LOGGER.log(System.Logger.Level.DEBUG, message);
    }

    /** Reports a failure that no caller sees. */
    static void warn(String message, Throwable cause) {
        LOGGER.log(System.Logger.Level.WARNING, message + ": " + cause);
    }
}
