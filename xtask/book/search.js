// Replaces mdBook's ranking, which suits single keywords, by one for whole questions.
//
// A term is a stemmed word, or a pair of adjacent words. A section scores for each term of the query
// by BM25: rare terms count more than common ones, and a heading counts more than the text.
(() => {
    const CHAPTER_WEIGHTS = [
        ["recipes/", 1.2],
        ["concepts/", 1.1],
        ["reference/troubleshooting.", 1.2],
        ["reference/formats.", 0.8],
        ["reference/command.", 0.8],
        ["benchmarks.", 0.7],
        ["upgrading.", 0.7],
        ["files/", 0.4],
    ];
    const HEADING_WEIGHT = 7;
    const PAIR_WEIGHT = 0.4;
    const SYNONYM_WEIGHT = 0.8;
    const LIBRARY_WEIGHT = 0.15;

    // BM25's parameters: how soon repeats stop counting, and how much a long text is discounted.
    const K1 = 3;
    const B = 0.6;

    // Where an identifier is split, and the names that only look like identifiers.
    const WORD_BOUNDARY = /_|(?<=[a-z])(?=[A-Z])|(?<=[A-Z])(?=[A-Z][a-z]{2})/g;
    const PRODUCT_NAMES = /ShedLock|RedLock|ZooKeeper|ElastiCache|PostgreSQL|MySQL|SQLite|[A-Z][a-z]+DB/g;

    const FILLERS = new Set(VOCABULARY.fillers.split(/\s+/));
    const LIBRARIES = new Set(words(VOCABULARY.libraries));
    const SYNONYMS = VOCABULARY.synonyms.map((line) => line.split(",").map((term) => words(term).join(" ")));

    elasticlunr.Index.load = (saved) => {
        const index = buildIndex(saved.documentStore.docs);
        return { search: (query) => search(index, query) };
    };

    // Maps each term to the sections that have it, each with the term's weighted frequency.
    function buildIndex(sections) {
        const texts = Object.values(sections).map((section) => section.body);
        const averageLength = texts.join("").length / texts.length;
        const postings = new Map();

        for (const [ref, { title, breadcrumbs, body }] of Object.entries(sections)) {
            const bodyWeight = 1 / (1 - B + (B * body.length) / averageLength);
            for (const [text, weight] of [[title, HEADING_WEIGHT], [breadcrumbs, 1], [body, bodyWeight]]) {
                for (const term of terms(text)) {
                    postings.set(term, add(postings.get(term) ?? new Map(), ref, weight));
                }
            }
        }
        return { sections, postings, size: texts.length };
    }

    function search(index, query) {
        const scores = new Map();
        for (const term of distinct(terms(query.replace(/feature request|\[feature\]/i, "")))) {
            for (const [ref, score] of scoreTerm(index, term)) {
                add(scores, ref, score * termWeight(term) * chapterWeight(ref));
            }
        }

        const ranked = [...scores].sort(([, a], [, b]) => b - a);
        return ranked.map(([ref]) => ({ ref, doc: index.sections[ref] }));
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

    function chapterWeight(ref) {
        const url = window.search.doc_urls[ref];
        return CHAPTER_WEIGHTS.find(([prefix]) => url.startsWith(prefix))?.[1] ?? 1;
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
