package kv.client;

import com.google.protobuf.ByteString;
import java.util.Base64;

/** Converts a node's scan cursor to and from the text that all clients share: base64url without padding. */
final class Cursors {
    private Cursors() {}

    static String encode(ByteString cursor) {
        return Base64.getUrlEncoder().withoutPadding().encodeToString(cursor.toByteArray());
    }

    static ByteString decode(String text) {
        ByteString cursor;
        try {
            cursor = ByteString.copyFrom(Base64.getUrlDecoder().decode(text));
        } catch (IllegalArgumentException _) {
            throw malformed();
        }
        // The decoder also accepts padding, and ignores the unused bits of the last character.
        if (!encode(cursor).equals(text)) {
            throw malformed();
        }
        return cursor;
    }

    private static KvException malformed() {
        return KvException.invalid("cursor", "is not the cursor of a page: pass it on unchanged");
    }
}
