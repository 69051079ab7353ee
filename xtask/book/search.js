// Replaces mdBook's ranking, which suits single keywords, by one for whole questions.
//
// A term is a stemmed word, or a pair of adjacent words. A section scores for each term of the query
// by BM25: rare terms count more than common ones, and a heading counts more than the text.
// The sum is then weighted by the section's chapter and subject, and by how fully it matches the query.
(() => {
    const CHAPTER_WEIGHTS = [
        ["recipes/", 1.05],
        ["concepts/", 1.1],
        ["reference/troubleshooting.", 1.15],
        ["reference/command.", 0.8],
        ["benchmarks.", 0.7],
        ["upgrading.", 0.7],
        ["files/", 0.4],
    ];
    const HEADING_WEIGHT = 8;
    const PAIR_WEIGHT = 0.4;
    const SYNONYM_WEIGHT = 0.8;
    const LIBRARY_WEIGHT = 0.15;

    // A section on one of these subjects seldom answers a query that doesn't mention the subject.
    const SUBJECTS = [
        { url: /job|schedule|cron/, query: /job|task|schedul|cron|trigger|fire|interval|every|zone|recurr|period/i },
        { url: /idempoten|once|payment|result|response|reference\/http\./, query: /idempoten|once|result|respon|http|replay|pay|charge/i },
        { url: /test/, query: /test|mock|fake/i },
        { url: /postgres|mysql/, query: /postgres|pg|sql|maria|table|schema|transaction/i },
        { url: /etcd|zookeeper|kubernetes/, query: /etcd|zookeeper|curator|kubernetes|k8s/i },
        { url: /stores\/file/, query: /file|windows/i },
    ];
    const OTHER_SUBJECT_WEIGHT = 0.75;

    // The rewards for a heading that says little besides the query, and for having many of the query's words.
    const HEADING_MATCH_BONUS = 1.2;
    const WORD_COUNT_EXPONENT = 0.25;

    // BM25's parameters: how soon repeats stop counting, and how much a long text is discounted.
    const K1 = 3;
    const B = 0.6;

    // Where an identifier is split, and the names that only look like identifiers.
    const WORD_BOUNDARY = /_|(?<=[a-z])(?=[A-Z])|(?<=[A-Z])(?=[A-Z][a-z]{2})/g;
    const PRODUCT_NAMES = /CronJob|ShedLock|RedLock|ZooKeeper|ElastiCache|PostgreSQL|MySQL|SQLite|[A-Z][a-z]+DB/g;

    // Nearly every code sample has these, so they would make it match "distributed lock", "result" and "error".
    const BOILERPLATE = /\buse \w+::[^;]*;|Result&lt;|LockError(?=&gt;)|distributed_lock(?=\()|&\w+;/g;

    // The labels of an issue's title, and the beginning of a pasted panic.
    const QUERY_BOILERPLATE = /feature request|\[feature\]|called `Result::unwrap\(\)` on an `Err` value/gi;

    const FILLERS = new Set(VOCABULARY.fillers.split(/\s+/));
    const LIBRARIES = new Set(words(VOCABULARY.libraries));
    const SYNONYMS = VOCABULARY.synonyms.map((line) => line.split(",").map((term) => words(term).join(" ")));

    elasticlunr.Index.load = (saved) => {
        const results = document.getElementById("mdbook-searchresults");
        new MutationObserver(() => results.querySelectorAll("a").forEach(limitHighlights)).observe(results, { childList: true });

        const index = buildIndex(saved.documentStore.docs);
        return { search: (query) => search(index, query) };
    };

    // mdBook highlights each word of the query on the page that it opens, even an "a" inside other words.
    function limitHighlights(link) {
        const url = new URL(link.href);
        const queryWords = url.searchParams.get("highlight")?.toLowerCase().match(/\w{3,}/g) ?? [];
        url.search = `highlight=${queryWords.filter((word) => !FILLERS.has(word)).join("%20")}`;
        link.href = url;
    }

    // Maps each term to the sections that have it, each with the term's weighted frequency.
    function buildIndex(sections) {
        const texts = Object.values(sections).map((section) => section.body);
        const averageLength = texts.join("").length / texts.length;
        const postings = new Map();

        for (const [ref, { title, breadcrumbs, body }] of Object.entries(sections)) {
            const content = body.replace(BOILERPLATE, " ");
            const bodyWeight = 1 / (1 - B + (B * body.length) / averageLength);
            for (const [text, weight] of [[title, HEADING_WEIGHT], [breadcrumbs, 1], [content, bodyWeight]]) {
                for (const term of terms(text)) {
                    postings.set(term, add(postings.get(term) ?? new Map(), ref, weight));
                }
            }
        }
        return { sections, postings, size: texts.length };
    }

    function search(index, query) {
        const queryTerms = distinct(terms(query.replace(QUERY_BOILERPLATE, "")));

        const scores = new Map();
        const wordCounts = new Map();
        for (const term of queryTerms) {
            for (const [ref, score] of scoreTerm(index, term)) {
                add(scores, ref, score * termWeight(term));
                add(wordCounts, ref, isPair(term) ? 0 : 1);
            }
        }

        const askedTerms = new Set(queryTerms.flatMap((term) => [term, ...synonyms(term)]));
        const hits = [...scores].map(([ref, score]) => {
            const doc = index.sections[ref];
            const url = window.search.doc_urls[ref];
            const coverage = Math.max(1, wordCounts.get(ref)) ** WORD_COUNT_EXPONENT;
            const weight = chapterWeight(url) * subjectWeight(url, query) * headingMatch(doc.title, askedTerms);
            return { ref, doc, score: score * coverage * weight };
        });
        return hits.sort((a, b) => b.score - a.score);
    }

    // A query such as "scheduled task" says one thing twice, which must not outweigh its other words.
    function distinct(terms) {
        const isRepeat = (term, i) => terms.slice(0, i).some((earlier) => [term, ...synonyms(term)].includes(earlier));
        return terms.filter((term, i) => !isRepeat(term, i));
    }

    // Returns each section's score for a term, or for its best alternative.
    function scoreTerm(index, term) {
        const variants = [term, ...alternatives(index, term)].filter((variant) => index.postings.has(variant));

        // A rare word for a common subject says no more than the common word does.
        const count = Math.max(...variants.map((variant) => index.postings.get(variant).size));
        const rarity = Math.log(1 + index.size / (2 + count));

        const scores = new Map();
        for (const variant of variants) {
            const weight = variant === term ? 1 : SYNONYM_WEIGHT;
            for (const [ref, frequency] of index.postings.get(variant)) {
                const score = (weight * rarity * frequency) / (frequency + K1);
                scores.set(ref, Math.max(score, scores.get(ref) ?? 0));
            }
        }
        return scores;
    }

    function alternatives(index, term) {
        const found = synonyms(term);

        if (isPair(term)) {
            const [firsts, seconds] = term.split(" ").map((word) => [word, ...synonyms(word)]);
            return found.concat(firsts.flatMap((first) => seconds.map((second) => `${first} ${second}`)));
        }
        if (found.length > 0 || index.postings.has(term)) {
            return found;
        }

        // An unknown word may be unfinished, or have an ending that the stemmer doesn't know.
        const isSimilar = (known) => known.startsWith(term) || (known.length > 3 && term.startsWith(known));
        return [...index.postings.keys()].filter((known) => !isPair(known) && isSimilar(known));
    }

    function synonyms(term) {
        return SYNONYMS.filter((group) => group.includes(term)).flat();
    }

    function termWeight(term) {
        if (term.split(" ").some((word) => LIBRARIES.has(word))) {
            return LIBRARY_WEIGHT;
        }
        return isPair(term) ? PAIR_WEIGHT : 1;
    }

    function chapterWeight(url) {
        return CHAPTER_WEIGHTS.find(([prefix]) => url.startsWith(prefix))?.[1] ?? 1;
    }

    function subjectWeight(url, query) {
        const subjects = SUBJECTS.filter((subject) => subject.url.test(url));
        const isRelevant = subjects.length === 0 || subjects.some((subject) => subject.query.test(query));
        return isRelevant ? 1 : OTHER_SUBJECT_WEIGHT;
    }

    // Adding 2 keeps a heading of a single word from getting the whole bonus.
    function headingMatch(heading, askedTerms) {
        const headingWords = words(heading);
        const matches = headingWords.filter((word) => askedTerms.has(word));
        return 1 + (HEADING_MATCH_BONUS * matches.length) / (headingWords.length + 2);
    }

    // An identifier such as `tryLock` or `max_hold` counts both as a whole and by its parts.
    function terms(original) {
        const text = original.replace(PRODUCT_NAMES, (name) => ` ${name.toLowerCase()} `);
        const parts = words(text.replace(WORD_BOUNDARY, " "));
        const names = words(text.match(/\w+[A-Z_]\w*/g)?.join(" ") ?? "").filter((name) => !parts.includes(name));
        const pairs = parts.slice(1).map((word, i) => `${parts[i]} ${word}`);
        return [...parts, ...names, ...pairs];
    }

    // All negations become "not", because they tell a symptom from a how-to.
    function words(text) {
        const plain = text.toLowerCase().replace(/\b(\w+n['’]t|cannot|never|unable|fail\w* to)\b/g, "not");
        return (plain.match(/\w\w+/g) ?? []).filter((word) => !FILLERS.has(word)).map(elasticlunr.stemmer);
    }

    function isPair(term) {
        return term.includes(" ");
    }

    function add(sums, key, amount) {
        return sums.set(key, (sums.get(key) ?? 0) + amount);
    }
})();
