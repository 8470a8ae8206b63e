package cacheservice

import (
	"log/slog"
	"regexp"
)

// notLiteral matches the wildcards of regular expressions, Redis and SQL, and the placeholders of templates.
// Plain braces are none, because they enclose hash tags.
var notLiteral = regexp.MustCompile(`\.\*|\*|%$|[$#%]\{\w+ *\}|%[sv]|%d($|[^\dA-Fa-f])|\$\d\b|\$[a-z_]|<\w+>`)

// questionPatterns warns of the option's prefixes that look like patterns. Keys may have any character, so it is no error.
func questionPatterns(log *slog.Logger, option string, prefixes []string) {
	for _, prefix := range prefixes {
		if found := notLiteral.FindStringIndex(prefix); found != nil {
			log.Warn("cacheservice: a prefix is no pattern, so its wildcard or placeholder matches only itself",
				"option", option, "prefix", prefix, "instead", prefix[:found[0]])
		}
	}
}
