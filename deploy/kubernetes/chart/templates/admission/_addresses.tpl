{{- /* CEL for a pool's address entries, each of which is a prefix, a single address or a FIRST-LAST range. */}}

{{- /* Converts a list of entries to spans: [entry, first address, key of the first, key of the last]. CEL cannot order
addresses, so a key is the address with every group padded to four digits. A prefix has no need of its last address. */}}
{{- define "bgplb.spans" -}}
{{ . }}.map(a, [string(a), a.find('^[^-/ ]*')] + [a.find('^[^-/ ]*'), a.find('^[^/]*').find('[^- ]*$')].map(end,
{{- "" }} string(ip(end)).replace('.', ':').split('::').map(half, half.split(':').filter(g, g != '').map(g, '0000'.substring(size(g)) + g).join())).map(halves,
{{- "" }} halves.join('00000000000000000000000000000000'.substring(size(halves.join())))))
{{- end }}

{{- /* Given the names of two spans: whether the first one contains the first address of the second. */}}
{{- define "bgplb.spanContains" -}}
{{- $outer := index . 0 }}{{ $inner := index . 1 -}}
(size({{ $outer }}[2]) == size({{ $inner }}[2]) && {{ $outer }}[2] <= {{ $inner }}[2] && ({{ $inner }}[2] <= {{ $outer }}[3] ||
{{- "" }} {{ $outer }}[0].contains('/') && cidr({{ $outer }}[0]).containsIP({{ $inner }}[1])))
{{- end }}
